//! The logic of a consumer that mirrors the database from the change feed, without its transport.

use wallaby_runtime::requests::changes::FeedPosition;
use wallaby_sql::Change;

use super::{Checked, Mirror};

/// Applies the feed to a [`Mirror`], and compares the mirror with snapshots of the cluster. A lost,
/// repeated or uncommitted event contradicts a later before-image or the next snapshot.
pub struct Subscriber {
    /// `None` until the first snapshot, and after the feed's position was purged.
    mirror: Option<Mirror>,
    position: FeedPosition,
    /// The index of the last commit that the mirror contains, in whole or in part.
    commit_index: u64,
    /// A snapshot that the feed has not reached yet, and its index.
    expected: Option<(Mirror, u64)>,
    uncompared_events: u64,
    checked: Checked,
}

impl Subscriber {
    /// Starts from a snapshot that was taken while capture was enabled.
    #[must_use]
    pub fn new(index: u64, snapshot: &[u8]) -> Self {
        Self {
            mirror: Some(Mirror::new(snapshot)),
            position: FeedPosition::after_index(index),
            commit_index: index,
            expected: None,
            uncompared_events: 0,
            checked: Checked::default(),
        }
    }

    /// Where the feed continues, or `None` if the subscriber needs a snapshot first.
    #[must_use]
    pub fn position(&self) -> Option<FeedPosition> {
        self.mirror.as_ref().map(|_| self.position)
    }

    /// Whether the mirror has been compared with every snapshot that was accepted.
    #[must_use]
    pub const fn is_settled(&self) -> bool {
        self.mirror.is_some() && self.expected.is_none()
    }

    /// What has been checked so far.
    #[must_use]
    pub const fn checked(&self) -> Checked {
        self.checked
    }

    /// Compares the mirror with a snapshot once the feed reaches its index. Returns `false` if the
    /// snapshot is older than the mirror, as that of a lagging node can be.
    pub fn offer(&mut self, index: u64, snapshot: &[u8]) -> bool {
        if index < self.commit_index {
            return false;
        }
        if self.mirror.is_some() {
            self.expected = Some((Mirror::new(snapshot), index));
            self.compare_up_to(self.position.index());
        } else {
            let checked = self.checked;
            *self = Self::new(index, snapshot);
            self.checked = checked;
            self.checked.resynchronizations += 1;
        }
        true
    }

    /// Applies an event of the commit at `index`. `position` follows the event.
    ///
    /// # Panics
    ///
    /// If the event contradicts the mirror.
    pub fn apply(&mut self, index: u64, change: &Change, position: FeedPosition) {
        let last = self.position;
        assert!(index > last.index(), "commit {index} follows {last}");
        assert!(
            !matches!(change, Change::Reset { .. }),
            "needless {change:?}"
        );
        self.compare_up_to(index - 1);
        let mirror = self.mirror.as_mut().expect("a feed without a position");
        if let Err(error) = mirror.apply(change) {
            panic!("the event after {last} contradicts the mirror: {change:?}: {error}");
        }
        self.commit_index = index;
        self.uncompared_events += 1;
        self.advance(position);
    }

    /// Records a position that the feed has reached without an event.
    pub fn advance(&mut self, position: FeedPosition) {
        self.position = position;
        self.compare_up_to(position.index());
    }

    /// Discards the mirror, because the events after its position have been purged.
    pub fn lose_position(&mut self) {
        (self.mirror, self.expected) = (None, None);
    }

    fn compare_up_to(&mut self, index: u64) {
        let reached = self.expected.take_if(|(_, at)| *at <= index);
        if let (Some(mirror), Some((expected, _))) = (&self.mirror, reached) {
            mirror.assert_equal(&expected);
            self.checked.events += std::mem::take(&mut self.uncompared_events);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;
    use std::sync::Arc;

    use rusqlite::{Connection, MAIN_DB};
    use wallaby_sql::{RowImage, TableLayout, Value};

    use super::*;

    /// Whether a feed that inserts these rows passes for a cluster that has the rows 1 and 2.
    fn accepts(ids: &'static [i64]) -> bool {
        let run = || {
            let mut database = Connection::open_in_memory().expect("failed to open a database");
            let mut after = |sql: &str| {
                database.execute_batch(sql).expect("invalid SQL");
                database.serialize(MAIN_DB).expect("no pages").to_vec()
            };
            let mut subscriber = Subscriber::new(1, &after("CREATE TABLE t(v)"));
            subscriber.offer(9, &after("INSERT INTO t VALUES(1), (2)"));
            for (index, &id) in (2..).zip(ids) {
                let change = Change::Row {
                    table: Arc::new(TableLayout {
                        name: "t".to_owned(),
                        columns: vec!["v".to_owned()],
                        key: Vec::new(),
                        has_rowid: true,
                    }),
                    before: None,
                    after: Some(RowImage {
                        rowid: Some(id),
                        values: vec![Value::Integer(id)],
                    }),
                };
                subscriber.apply(index, &change, FeedPosition::after_index(index));
            }
            subscriber.advance(FeedPosition::after_index(9));
        };
        catch_unwind(run).is_ok()
    }

    #[test]
    fn lost_repeated_and_uncommitted_events_are_detected() {
        assert!(accepts(&[1, 2]));
        assert_eq!([&[1][..], &[1, 2, 2], &[1, 2, 3]].map(accepts), [false; 3]);
    }
}
