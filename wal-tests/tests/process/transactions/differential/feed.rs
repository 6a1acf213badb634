//! A mirror of the change feed, which follows the cluster from one snapshot to the next.

use serde_json::Value;
use wal_tests::client::Snapshot;
use wal_tests::consumers::{Mirror, decode_event};

use crate::transactions::client;

/// A consumer of the feed.
pub(super) struct Feed {
    mirror: Mirror,
    /// The index of the last commit that the mirror contains.
    index: u64,
}

impl Feed {
    /// Starts from a snapshot that was taken while capture was enabled.
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        Self {
            mirror: Mirror::new(&snapshot.bytes),
            index: snapshot.data_index,
        }
    }

    /// Applies the new events, and compares the mirror with the latest snapshot.
    pub(super) fn check(&mut self, address: &str, latest: &Snapshot) {
        let path = format!("/db/changes?from={}", self.index);
        let response = client().get(address, &path).unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
        for line in response.body.lines() {
            let event: Value = serde_json::from_str(line).unwrap();
            if event["op"] == "reset" {
                let is_expected = event["reason"] == "load" || event["reason"] == "vacuum";
                assert!(is_expected, "needless reset: {event}");
                *self = Self::new(latest);
                return;
            }
            if event["op"] != "end"
                && let Err(error) = self.mirror.apply(&decode_event(&event))
            {
                panic!("the event contradicts the mirror: {event}: {error}");
            }
        }
        self.mirror.assert_equal(&Mirror::new(&latest.bytes));
        self.index = latest.data_index;
    }
}
