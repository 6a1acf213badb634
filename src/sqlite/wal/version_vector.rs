//! The version vector: the last commit of each process that has led a database.
//!
//! It tells whether a history has a commit after the log has been purged. A process leads in only
//! one history, because voters that go back in time start anew.
//!
//! The encoding has the horizon (8 bytes), and then for each process, oldest first, its ID
//! (4 bytes) and the index of its last commit (8 bytes). Integers are little-endian. It is split
//! into fields that follow a [settings record](crate::Settings), whose decoder skips them.

use super::delta::DeltaHeader;
use super::settings::{SettingsError, split_field};

/// Summarizes the commits after a *horizon*: the last commit that was applied without a record.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct VersionVector {
    horizon: u64,
    /// A process and the index of its last commit, oldest first.
    entries: Vec<(u32, u64)>,
}

impl VersionVector {
    /// Records the commit at `index`. Recovery may repeat commits, in their order.
    pub fn record(&mut self, header: &DeltaHeader, index: u64) {
        let base = header.base.map_or(0, |base| base.index);
        self.record_of(header.process(), base, index);
    }

    /// Records that `process` has made the commit at `index`, on top of the one at `base`.
    pub fn record_of(&mut self, process: u32, base: u64, index: u64) {
        // A salvaged WAL does not name the leaders of its commits.
        if base > self.newest() {
            self.horizon = self.horizon.max(base);
        }
        let earlier = self.entries.iter().rposition(|entry| entry.0 == process);
        let oldest = (self.entries.len() == PROCESSES_MAX).then_some(0);
        if let Some(offset) = earlier.or(oldest) {
            self.entries.remove(offset);
        }
        self.entries.push((process, index));
    }

    /// The process whose last commit is at `index`.
    #[must_use]
    pub fn process_at(&self, index: u64) -> Option<u32> {
        let found = self.entries.iter().rfind(|entry| entry.1 == index);
        found.map(|entry| entry.0)
    }

    /// Whether `process` has made the commit at `index` in this history. `None` if that is unknown.
    /// A commit of a forgotten process counts as missing, so that it is never overwritten.
    #[must_use]
    pub fn has_commit(&self, process: u32, index: u64) -> Option<bool> {
        let covers = |entry: &(u32, u64)| entry.0 == process && entry.1 >= index;
        let has_commit = self.entries.iter().any(covers);
        (has_commit || (self.horizon < index && index <= self.newest())).then_some(has_commit)
    }

    fn newest(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.1)
    }

    /// Returns the fields to append to a settings record, or nothing if no commit is recorded.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if self.entries.is_empty() {
            return Vec::new();
        }
        let mut value = self.horizon.to_le_bytes().to_vec();
        for (process, index) in &self.entries {
            value.extend(process.to_le_bytes());
            value.extend(index.to_le_bytes());
        }
        let mut bytes = Vec::new();
        for part in value.chunks(u8::MAX.into()) {
            bytes.extend([TAG, u8::try_from(part.len()).expect("the part is short")]);
            bytes.extend(part);
        }
        bytes
    }

    /// Decodes the vector that follows a settings record. It is empty if there is none.
    ///
    /// # Errors
    ///
    /// See [`SettingsError`].
    pub fn decode(mut record: &[u8]) -> Result<Self, SettingsError> {
        let mut bytes = Vec::new();
        while let Some((tag, value)) = split_field(&mut record)? {
            if tag == TAG {
                bytes.extend(value);
            }
        }
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        Self::decode_value(&bytes).ok_or(SettingsError::InvalidField(TAG))
    }

    fn decode_value(bytes: &[u8]) -> Option<Self> {
        let (horizon, rest) = bytes.split_first_chunk()?;
        let (encoded, rest) = rest.as_chunks::<12>();
        let entries = encoded.iter().map(|[a, b, c, d, index @ ..]| {
            let process = u32::from_le_bytes([*a, *b, *c, *d]);
            (process, u64::from_le_bytes(*index))
        });
        (rest.is_empty() && (1..=PROCESSES_MAX).contains(&encoded.len())).then(|| Self {
            horizon: u64::from_le_bytes(*horizon),
            entries: entries.collect(),
        })
    }
}

const TAG: u8 = 18;
/// A node that has missed more leaders must be wiped, so this exceeds days of a crash loop.
const PROCESSES_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, Settings};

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
    fn commit_of_a_forgotten_process_is_missing() {
        let vector = of(&Vec::from_iter(1..=1002));
        assert_eq!(vector.has_commit(2, 2), Some(false));
        assert_eq!(vector.has_commit(3, 3), Some(true));
    }

    #[test]
    fn commits_before_a_gap_are_unknown() {
        let mut vector = of(&[7, 8]);
        vector.record_of(9, 30, 31);
        assert_eq!(vector.has_commit(8, 2), Some(true));
        assert_eq!(vector.has_commit(8, 30), None);
        assert_eq!(vector.has_commit(8, 31), Some(false));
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
    fn encoding_round_trips_behind_a_settings_record() {
        let settings = Settings::genesis(ClusterId(5), true);
        for vector in [of(&[]), of(&[0]), of(&Vec::from_iter(0..1500))] {
            let bytes = [settings.encode(), vector.encode()].concat();
            assert_eq!(VersionVector::decode(&bytes), Ok(vector));
            assert_eq!(Settings::decode(&bytes), Ok(settings));
        }
        let invalid = SettingsError::InvalidField(TAG);
        assert_eq!(VersionVector::decode(&[TAG, 1, 0]), Err(invalid));
    }
}
