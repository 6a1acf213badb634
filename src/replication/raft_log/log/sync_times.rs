//! Tracks when recent log entries were written and synced.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::time::Instant;

/// The index and time ranges of recent batches that contained entries, oldest first.
#[derive(Default)]
pub(super) struct SyncTimes(VecDeque<(RangeInclusive<u64>, Range<Instant>)>);

impl SyncTimes {
    pub(super) fn record(&mut self, indexes: RangeInclusive<u64>, time: Range<Instant>) {
        if self.0.len() >= BATCHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((indexes, time));
    }

    /// Looks up the entry at `index`. If the index was rewritten, returns the most recent write.
    pub(super) fn find(&self, index: u64) -> Option<Range<Instant>> {
        let mut latest_first = self.0.iter().rev();
        let batch = latest_first.find(|(indexes, _)| indexes.contains(&index));
        batch.map(|(_, time)| time.clone())
    }
}

/// Lookups normally happen within a few batches of the write.
const BATCHES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn lookup_returns_most_recent_batch() {
        let started = Instant::now();
        let time = |second| {
            let at = started + Duration::from_secs(second);
            at..at + Duration::from_millis(1)
        };
        let mut synced = SyncTimes::default();
        for (indexes, second) in [(1..=3, 1), (4..=4, 2), (3..=4, 3)] {
            synced.record(indexes, time(second));
        }
        let found = [1, 2, 3, 4, 5].map(|index| synced.find(index));
        let expected = [Some(1), Some(1), Some(3), Some(3), None];
        assert_eq!(found, expected.map(|second| second.map(time)));
        (0..256).for_each(|_| synced.record(9..=9, time(9)));
        assert_eq!(synced.find(1), None);
    }
}
