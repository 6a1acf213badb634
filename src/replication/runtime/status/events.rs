//! The recent events of a cluster, such as elections and schema changes.
//!
//! One node records an event, and sends it to the others (`consensus/cluster/recent.rs`). The
//! copies are sets that keep their newest events, so they can be merged in any order. They are not
//! stored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// The kinds of event. Each has its own limits, so a flood hides nothing of another kind.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// The default database has a new leader.
    Election,
    /// A node has joined, changed its role, or been removed.
    Membership,
    /// A node has stopped or resumed responding to the leader.
    Node,
    /// A statement has changed a schema.
    Schema,
    /// A client has loaded a file.
    Load,
    /// A database was restored, forked or recovered.
    Restore,
}

/// Something that happened in the cluster.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Event {
    /// The Unix time in nanoseconds, by the clock of the node that recorded the event.
    pub at_ns: u64,
    /// The kind of event.
    pub kind: EventKind,
    /// The UUID of its named database. A name could later belong to another tenant.
    pub database: Option<u128>,
    /// The description, which has no values from a database.
    pub text: String,
}

/// A node's copy of the events.
#[derive(Debug, Default)]
pub struct Events {
    all: Mutex<BTreeSet<Event>>,
    unsent: Mutex<BTreeSet<Event>>,
    recorded: Notify,
}

impl EventKind {
    /// Whether such events concern one database, and not the cluster.
    #[must_use]
    pub const fn is_of_database(self) -> bool {
        matches!(self, Self::Schema | Self::Load | Self::Restore)
    }
}

impl Events {
    pub(crate) fn record(&self, database: Option<u128>, kind: EventKind, text: &str) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let event = Event {
            at_ns: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
            kind,
            database,
            text: text.chars().take(TEXT_CHARS_MAX).collect(),
        };
        insert(&mut self.all.lock(), event.clone());
        insert(&mut self.unsent.lock(), event);
        self.recorded.notify_one();
    }

    /// Adds the events that another node has sent.
    pub fn merge(&self, mut events: Vec<Event>) {
        events.truncate(TRIM_AT);
        events.retain(|event| event.text.chars().nth(TEXT_CHARS_MAX).is_none());
        let mut all = self.all.lock();
        for event in events {
            insert(&mut all, event);
        }
    }

    /// The events, newest first.
    pub fn list(&self) -> Vec<Event> {
        newest(&self.all.lock()).collect()
    }

    /// Waits until this node has recorded events since the last call, and returns them.
    pub async fn take_unsent(&self) -> Vec<Event> {
        self.recorded.notified().await;
        let unsent = std::mem::take(&mut *self.unsent.lock());
        newest(&unsent).collect()
    }
}

fn insert(events: &mut BTreeSet<Event>, event: Event) {
    events.insert(event);
    if events.len() >= TRIM_AT {
        *events = newest(events).collect();
    }
}

/// The events within the limits, newest first. Tenants displace no event of the cluster or of its
/// default database, and one tenant takes only a part of what they share.
fn newest(events: &BTreeSet<Event>) -> impl Iterator<Item = Event> {
    let mut by_database = BTreeMap::new();
    let mut by_class = BTreeMap::new();
    let is_kept = move |event: &&Event| {
        let kind = event.kind;
        let database = event.database;
        let own = by_database.entry((kind, database)).or_insert(0);
        let shared = by_class.entry((kind, database.is_some())).or_insert(0);
        let fits = *own < PER_DATABASE_MAX && *shared < PER_CLASS_MAX;
        *own += usize::from(fits);
        *shared += usize::from(fits);
        fits
    };
    events.iter().rev().filter(is_kept).cloned()
}

const PER_DATABASE_MAX: usize = 25;
const PER_CLASS_MAX: usize = 100;
/// Well above the sum of the limits, so that the writer thread rarely has to trim.
const TRIM_AT: usize = 1000;
const TEXT_CHARS_MAX: usize = 200;
