//! The version vector: the last commit of each process that has recently led a database.
//!
//! It tells whether a history has a commit after the log has been purged. A process leads in only
//! one history, because voters that go back in time start anew.
//!
//! The encoding has the horizon (8 bytes), and then for each process, oldest first, its ID
//! (4 bytes) and the index of its last commit (8 bytes). Integers are little-endian.

use super::delta::DeltaHeader;

/// Summarizes the commits after a *horizon*, which rises as old processes are forgotten.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct VersionVector {
    horizon: u64,
    /// A process and the index of its last commit, oldest first. Unused entries are zero, and lead.
    entries: [(u32, u64); PROCESSES_MAX],
}

impl VersionVector {
    /// Records the commit at `index`. Recovery may repeat commits, in their order.
    pub fn record(&mut self, header: &DeltaHeader, index: u64) {
        let base = header.base.map_or(0, |base| base.index);
        self.record_of((header.epoch >> 32) as u32, base, index);
    }

    fn record_of(&mut self, process: u32, base: u64, index: u64) {
        // Release 0.4 keeps no vector, and a salvaged WAL does not name the leaders of its commits.
        if base > self.newest() {
            self.horizon = self.horizon.max(base);
        }
        let offset = self.entries.iter().position(|entry| entry.0 == process);
        if offset.is_none() {
            self.horizon = self.horizon.max(self.entries[0].1);
        }
        self.entries[offset.unwrap_or(0)..].rotate_left(1);
        self.entries[PROCESSES_MAX - 1] = (process, index);
    }

    /// The process whose last commit is at `index`.
    #[must_use]
    pub fn process_at(&self, index: u64) -> Option<u32> {
        let found = self.entries.iter().rfind(|entry| entry.1 == index);
        found.map(|entry| entry.0)
    }

    /// Whether `process` has made the commit at `index` in this history. `None` if that is unknown.
    #[must_use]
    pub fn has_commit(&self, process: u32, index: u64) -> Option<bool> {
        let covers = |entry: &(u32, u64)| entry.0 == process && entry.1 >= index;
        let has_commit = self.entries.iter().any(covers);
        (has_commit || (self.horizon < index && index <= self.newest())).then_some(has_commit)
    }

    const fn newest(&self) -> u64 {
        self.entries[PROCESSES_MAX - 1].1
    }

    /// Returns `None` if no commit is recorded.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = self.horizon.to_le_bytes().to_vec();
        for (process, index) in self.entries.iter().filter(|entry| entry.1 > 0) {
            bytes.extend(process.to_le_bytes());
            bytes.extend(index.to_le_bytes());
        }
        (self.newest() > 0).then_some(bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (horizon, rest) = bytes.split_first_chunk()?;
        let (encoded @ [_, ..], []) = rest.as_chunks::<12>() else {
            return None;
        };
        let mut entries = [(0, 0); PROCESSES_MAX];
        let unused = PROCESSES_MAX.checked_sub(encoded.len())?;
        for (entry, [a, b, c, d, index @ ..]) in entries[unused..].iter_mut().zip(encoded) {
            let index = Some(u64::from_le_bytes(*index)).filter(|index| *index > 0)?;
            *entry = (u32::from_le_bytes([*a, *b, *c, *d]), index);
        }
        let horizon = u64::from_le_bytes(*horizon);
        Some(Self { horizon, entries })
    }
}

/// As many as fit into a field of the settings record.
const PROCESSES_MAX: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// The vector of a history in which these processes have made the commits 1, 2 and so on.
    fn of(processes: &[u32]) -> VersionVector {
        let mut vector = VersionVector::default();
        for (base, process) in (0..).zip(processes) {
            vector.record_of(*process, base, base + 1);
        }
        vector
    }

    #[test]
    fn commit_of_another_history_is_missing() {
        let vector = of(&[7, 7, 8, 7, 9, 9]);
        assert_eq!(vector.process_at(6), Some(9));
        for (process, index) in [(7, 1), (8, 3), (7, 4), (9, 6)] {
            assert_eq!(vector.has_commit(process, index), Some(true));
        }
        assert_eq!(vector.has_commit(7, 5), Some(false));
        assert_eq!(vector.has_commit(5, 2), Some(false));
        assert_eq!(vector.has_commit(9, 7), None);
    }

    #[test]
    fn forgotten_commits_are_unknown() {
        let mut vector = of(&Vec::from_iter(1..=22));
        assert_eq!(vector.has_commit(2, 2), None);
        assert_eq!(vector.has_commit(2, 3), Some(false));
        assert_eq!(vector.has_commit(3, 3), Some(true));
        vector.record_of(40, 30, 31);
        assert_eq!(vector.has_commit(22, 30), None);
        assert_eq!(vector.has_commit(22, 31), Some(false));
    }

    #[test]
    fn repeated_commits_give_the_same_vector() {
        let mut vector = of(&[7, 8, 7, 9]);
        for (base, process) in [(1, 8), (2, 7), (3, 9)] {
            vector.record_of(process, base, base + 1);
        }
        assert_eq!(vector, of(&[7, 8, 7, 9]));
    }

    #[test]
    fn encoding_round_trips_within_a_field() {
        assert_eq!(of(&[]).encode(), None);
        for vector in [of(&[0]), of(&Vec::from_iter(0..30))] {
            let bytes = vector.encode().unwrap();
            assert!(bytes.len() <= 255);
            assert_eq!(VersionVector::decode(&bytes), Some(vector));
            assert_eq!(VersionVector::decode(&bytes[1..]), None);
        }
    }
}
