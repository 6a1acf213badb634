//! What transactions take of a node's disks, and what a node has taken on and not applied yet.
//!
//! A transaction is written to the log, to SQLite's WAL and to the main file; if it comes in parts,
//! to a spool as well, and a start that applies it again writes it once more beside the WAL. So a
//! node counts its page images four times before it takes it on: what a quorum has acknowledged
//! must find room on each of them, or nobody can lead any more.

use std::collections::BTreeMap;
use std::ops::{AddAssign, SubAssign};

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use raft::{Entry, LogId};
use wal::{Delta, DeltaHeader, PageSize};

/// Bytes on the disk of the log, and on that of the database.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Need {
    pub(crate) log: u64,
    pub(crate) data: u64,
}

impl Need {
    /// Of a transaction that changes so many pages.
    pub(crate) fn of(pages: u64, page_size: PageSize) -> Self {
        let images = pages * (u64::from(page_size.bytes()) + BESIDE_PAGE_BYTES);
        Self {
            log: images,
            data: 3 * images,
        }
    }

    pub(crate) const fn all(self) -> u64 {
        self.log.saturating_add(self.data)
    }
}

impl AddAssign for Need {
    fn add_assign(&mut self, other: Self) {
        self.log = self.log.saturating_add(other.log);
        self.data = self.data.saturating_add(other.data);
    }
}

impl SubAssign for Need {
    fn sub_assign(&mut self, other: Self) {
        self.log = self.log.saturating_sub(other.log);
        self.data = self.data.saturating_sub(other.data);
    }
}

/// Bytes that a node has for transactions.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Left {
    pub(crate) data: u64,
    /// `None`: the log is on the same disk.
    pub(crate) log: Option<u64>,
}

impl Left {
    pub(crate) fn holds(self, need: Need) -> bool {
        match self.log {
            Some(log) => need.log <= log && need.data <= self.data,
            None => need.all() <= self.data,
        }
    }

    pub(crate) fn at_most(self, bytes: u64) -> Self {
        Self {
            data: self.data.min(bytes),
            log: self.log.map(|log| log.min(bytes)),
        }
    }

    pub(crate) fn without(self, taken: Need) -> Self {
        match self.log {
            Some(log) => Self {
                data: self.data.saturating_sub(taken.data),
                log: Some(log.saturating_sub(taken.log)),
            },
            None => Self {
                data: self.data.saturating_sub(taken.all()),
                log: None,
            },
        }
    }
}

/// The entries that this node has taken on and not applied yet, and what they still need.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// Up to here nothing is claimed any more.
    settled: u64,
    entries: BTreeMap<u64, (LogId, Need)>,
    pub(crate) sum: Need,
}

impl Claims {
    /// Takes entries on, if there is room for them. What they replace in the log is given up.
    /// `applied` is the last entry that was, be it a part of a transaction.
    ///
    /// # Errors
    ///
    /// What the first one needs that does not fit. None of them is taken on then.
    pub(crate) fn take(&mut self, entries: &[Entry], left: Left, applied: u64) -> Result<(), Need> {
        // Parts whose last one never came have nothing to wait for once another transaction begins.
        let begins = |entry: &Entry| Claim::of(entry).is_some_and(|claim| claim.begins);
        if let Some(first) = entries.first()
            && first.log_id.index == applied + 1
            && begins(first)
        {
            self.settle(applied);
        }
        // What is here already may be sent again.
        let fresh = entries.iter().skip_while(|entry| {
            let index = entry.log_id.index;
            let known = self.entries.get(&index).map(|(id, _)| *id);
            index <= self.settled || known == Some(entry.log_id)
        });
        let fresh: Vec<&Entry> = fresh.collect();
        let Some(first) = fresh.first() else {
            return Ok(());
        };
        let replaced = self.entries.range(first.log_id.index..);
        let mut sum = self.sum;
        replaced.for_each(|(_, (_, need))| sum -= *need);
        let mut taken = Vec::new();
        for entry in fresh.iter().copied() {
            let claim = Claim::of(entry).unwrap_or_default();
            let mut now = claim.now;
            if claim.begins {
                now += sum;
            }
            if !left.holds(now) {
                return Err(claim.now);
            }
            sum += claim.kept;
            taken.push((entry.log_id.index, (entry.log_id, claim.kept)));
        }
        drop(self.entries.split_off(&first.log_id.index));
        self.entries.extend(taken);
        self.sum = sum;
        Ok(())
    }

    /// Everything up to this entry is in the database.
    pub(crate) fn settle(&mut self, index: u64) {
        self.settled = self.settled.max(index);
        while let Some(first) = self.entries.first_entry()
            && *first.key() <= index
        {
            self.sum -= first.remove().1;
        }
    }
}

/// What one entry needs; nothing worth counting if it is no transaction.
#[derive(Default)]
struct Claim {
    /// Before it is taken on.
    now: Need,
    /// From then on until it is applied.
    kept: Need,
    /// The other parts of its transaction were counted with the first one, and must not be refused
    /// for the room that is kept for them.
    begins: bool,
}

impl Claim {
    fn of(entry: &Entry) -> Option<Self> {
        let EntryPayload::Normal(payload) = &entry.payload else {
            return None;
        };
        let header = DeltaHeader::peek(&payload.0)?;
        let pages = Delta::peek_len(&payload.0)?;
        let own = Need::of(pages, header.page_size);
        let written = Need {
            log: own.log,
            data: own.log,
        };
        if !header.part.is_first() {
            return Some(Self {
                now: written,
                kept: Need::default(),
                begins: false,
            });
        }
        let now = Need::of(pages * u64::from(header.part.of), header.page_size);
        Some(Self {
            now,
            kept: Need {
                log: own.log,
                data: 2 * now.log,
            },
            begins: true,
        })
    }
}

/// The header of its frame, its hash, and its places in the indices of delta and WAL.
const BESIDE_PAGE_BYTES: u64 = 64;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use raft::{LeaderId, Payload};
    use wal::{
        ClusterId, CommitTime, DatabaseHash, DeltaWriter, Encoding, PageCount, PageNumber, Part,
    };

    /// A delta of one page.
    pub(crate) fn delta(cluster: u128, page_size: PageSize, part: Part) -> Payload {
        let header = DeltaHeader {
            cluster: ClusterId(cluster),
            origin: 1,
            epoch: 1,
            sequence: 1,
            base: None,
            page_size,
            page_count: PageCount(1),
            hash_before: DatabaseHash(0),
            hash_after: DatabaseHash(0),
            part,
            time: CommitTime::default(),
        };
        let mut delta = DeltaWriter::new(header, Encoding::Raw);
        delta.push(PageNumber::FIRST, &vec![1; page_size.len()]);
        Payload(delta.finish())
    }

    fn entry(term: u64, index: u64, part: Part) -> Entry {
        let leader_id = LeaderId { term, node_id: 1 };
        Entry {
            log_id: LogId::new(leader_id, index),
            payload: EntryPayload::Normal(delta(1, PageSize::DEFAULT, part)),
        }
    }

    /// So many times what one page needs.
    fn left(times: u64) -> Left {
        Left {
            data: times * Need::of(1, PageSize::DEFAULT).log,
            log: None,
        }
    }

    #[test]
    fn room_for_what_is_not_applied_yet_is_not_given_away() {
        let mut claims = Claims::default();
        let entry = |index| entry(1, index, Part::WHOLE);
        assert!(claims.take(&[entry(1)], left(3), 0).is_err());
        assert_eq!(claims.take(&[entry(1)], left(4), 0), Ok(()));
        assert!(claims.take(&[entry(1), entry(2)], left(6), 0).is_err());
        // Sent again.
        assert_eq!(claims.take(&[entry(1)], left(0), 0), Ok(()));
        assert_eq!(claims.take(&[entry(1), entry(2)], left(7), 0), Ok(()));
        claims.settle(1);
        assert_eq!(claims.take(&[entry(1), entry(3)], left(7), 0), Ok(()));
        claims.settle(3);
        assert_eq!(claims.sum, Need::default());
    }

    #[test]
    fn what_another_leader_replaces_needs_no_room() {
        let mut claims = Claims::default();
        let old = [1, 2, 3].map(|index| entry(1, index, Part::WHOLE));
        assert_eq!(claims.take(&old, left(10), 0), Ok(()));
        assert_eq!(claims.take(&[entry(2, 2, Part::WHOLE)], left(7), 0), Ok(()));
        assert_eq!(claims.entries.len(), 2);
        claims.settle(2);
        assert_eq!(claims.sum, Need::default());
    }

    #[test]
    fn a_transaction_in_parts_is_taken_on_as_a_whole() {
        let mut claims = Claims::default();
        let part = |number| {
            let part = Part { number, of: 10 };
            entry(1, u64::from(number), part)
        };
        assert!(claims.take(&[part(1)], left(39), 0).is_err());
        assert_eq!(claims.take(&[part(1)], left(40), 0), Ok(()));
        // Each part takes some of the room that there was for all.
        for number in 2..=10 {
            let left = left(40 - 2 * u64::from(number - 1));
            assert_eq!(claims.take(&[part(number)], left, 0), Ok(()));
        }
        claims.settle(10);
        assert_eq!(claims.sum, Need::default());
    }

    #[test]
    fn a_transaction_that_was_given_up_keeps_no_room() {
        let mut claims = Claims::default();
        let first = entry(1, 1, Part { number: 1, of: 10 });
        assert_eq!(claims.take(&[first], left(40), 0), Ok(()));
        let next = [entry(1, 2, Part::WHOLE)];
        assert!(claims.take(&next, left(4), 0).is_err());
        assert_eq!(claims.take(&next, left(4), 1), Ok(()));
    }

    #[test]
    fn a_log_on_a_disk_of_its_own_is_counted_there() {
        let (need, log) = (Need { log: 5, data: 15 }, Some(5));
        assert!(Left { data: 15, log }.holds(need));
        assert!(!Left { data: 14, log }.holds(need));
        assert!(
            !Left {
                data: 19,
                log: None
            }
            .holds(need)
        );
        assert_eq!(
            Left {
                data: 20,
                log: None
            }
            .without(need)
            .data,
            0
        );
    }
}
