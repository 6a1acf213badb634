//! Disk space reservations for entries that a node has appended but not yet applied.
//!
//! A transaction is written to the Raft log, SQLite's WAL and the main file. A chunked transaction
//! is also written to a spool, and recovery may write it once more alongside the WAL. A node
//! therefore requires four times the size of the page images before it accepts a transaction. Every
//! node that acknowledges an entry must be able to apply it, or no node could become leader.

use std::collections::BTreeMap;
use std::ops::{AddAssign, SubAssign};

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::commit::split::row_units;
use wallaby_raft_log::{Entry, LogId};
use wallaby_wal::{Delta, DeltaHeader, PageSize};

/// Bytes needed on the log disk and on the data disk.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Reservation {
    /// The bytes on the disk of the log.
    pub log: u64,
    /// The bytes on the disk of the data directory.
    pub data: u64,
}

impl Reservation {
    /// The space needed by a transaction that changes `pages` pages.
    pub fn of(pages: u64, page_size: PageSize) -> Self {
        let images = pages * (u64::from(page_size.bytes()) + PAGE_OVERHEAD_BYTES);
        Self {
            log: images,
            data: 3 * images,
        }
    }

    /// The bytes on both disks together.
    pub const fn all(self) -> u64 {
        self.log.saturating_add(self.data)
    }
}

impl AddAssign for Reservation {
    fn add_assign(&mut self, other: Self) {
        self.log = self.log.saturating_add(other.log);
        self.data = self.data.saturating_add(other.data);
    }
}

impl SubAssign for Reservation {
    fn sub_assign(&mut self, other: Self) {
        self.log = self.log.saturating_sub(other.log);
        self.data = self.data.saturating_sub(other.data);
    }
}

/// Bytes that a node has available for transactions.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct FreeSpace {
    /// The bytes on the disk of the data directory.
    pub data: u64,
    /// `None` if the log is on the data disk.
    pub log: Option<u64>,
}

impl FreeSpace {
    /// Whether each disk has the space for its part of `required`.
    pub fn holds(self, required: Reservation) -> bool {
        match self.log {
            Some(log) => required.log <= log && required.data <= self.data,
            None => required.all() <= self.data,
        }
    }

    pub(crate) fn at_most(self, bytes: u64) -> Self {
        Self {
            data: self.data.min(bytes),
            log: self.log.map(|log| log.min(bytes)),
        }
    }

    /// The space that `taken` leaves, down to zero.
    pub fn without(self, taken: Reservation) -> Self {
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

/// What a node tells the leader about its disk space. This is a wire format.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Offer {
    /// The space for new transactions.
    pub space: FreeSpace,
    /// The size to which the database may grow.
    pub database_bytes_max: u64,
    /// The free space, for error messages and for choosing a new leader.
    pub free_bytes: u64,
}

/// The reservations of the entries that this node has accepted but not yet applied.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    /// Reservations up to and including this index have been released.
    released: u64,
    entries: BTreeMap<u64, (LogId, Reservation)>,
    pub(crate) sum: Reservation,
    /// The bytes that other databases will need. They delay only the start of a transaction, or
    /// two incomplete ones could wait for each other.
    pub(crate) others_bytes: u64,
}

impl Reservations {
    /// Reserves space for `entries`, and releases the reservations of the entries that they
    /// replace.
    ///
    /// `applied` is the last applied index, which may be that of a staged chunk.
    ///
    /// # Errors
    ///
    /// Returns the space that the first entry that does not fit needs, together with the earlier
    /// reservations. Nothing is reserved then.
    pub(crate) fn reserve(
        &mut self,
        entries: &[Entry],
        free: FreeSpace,
        applied: u64,
    ) -> Result<(), Reservation> {
        // Once a new transaction starts, the chunks of an incomplete one will never be applied.
        let begins = |entry: &Entry| {
            EntryReservation::of(entry).is_some_and(|reservation| reservation.begins)
        };
        if let Some(first) = entries.first()
            && first.log_id.index == applied + 1
            && begins(first)
        {
            self.release(applied);
        }
        // The leader may resend entries that this node already has. A new leader that searches for
        // the end of the common log even sends those from before this node started.
        let fresh = entries.iter().skip_while(|entry| {
            let index = entry.log_id.index;
            let known = self.entries.get(&index).map(|(id, _)| *id);
            index <= self.released.max(applied) || known == Some(entry.log_id)
        });
        let fresh: Vec<&Entry> = fresh.collect();
        let Some(first) = fresh.first() else {
            return Ok(());
        };
        let replaced = self.entries.range(first.log_id.index..);
        let mut sum = self.sum;
        replaced.for_each(|(_, (_, required))| sum -= *required);
        let mut taken = Vec::new();
        for entry in fresh.iter().copied() {
            let reservation = EntryReservation::of(entry).unwrap_or_default();
            let mut now = reservation.now;
            if reservation.begins {
                now += sum;
                now.data = now.data.saturating_add(self.others_bytes);
            }
            if !free.holds(now) {
                return Err(now);
            }
            sum += reservation.kept;
            taken.push((entry.log_id.index, (entry.log_id, reservation.kept)));
        }
        drop(self.entries.split_off(&first.log_id.index));
        self.entries.extend(taken);
        self.sum = sum;
        Ok(())
    }

    /// Releases the reservations of all entries up to and including `index`.
    pub(crate) fn release(&mut self, index: u64) {
        self.released = self.released.max(index);
        while let Some(first) = self.entries.first_entry()
            && *first.key() <= index
        {
            self.sum -= first.remove().1;
        }
    }
}

/// The space needed by one entry. Entries without a delta are negligible and count as zero.
#[derive(Default)]
struct EntryReservation {
    /// Space that must be free to accept the entry.
    now: Reservation,
    /// Space that stays reserved until the entry is applied.
    kept: Reservation,
    /// Whether the entry starts a transaction. The first chunk reserves space for all chunks, so
    /// later chunks must not be rejected because of that same reservation.
    begins: bool,
}

impl EntryReservation {
    fn of(entry: &Entry) -> Option<Self> {
        let EntryPayload::Normal(payload) = &entry.payload else {
            return None;
        };
        let header = DeltaHeader::peek(&payload.0)?;
        // Captured rows count as pages, because they are written to the log and staged too.
        let rows_bytes = Delta::peek_rows_bytes(&payload.0).unwrap_or(0) as u64;
        let pages = Delta::peek_len(&payload.0)? + row_units(rows_bytes, header.page_size);
        let own = Reservation::of(pages, header.page_size);
        let written = Reservation {
            log: own.log,
            data: own.log,
        };
        if !header.chunk.is_first() {
            return Some(Self {
                now: written,
                kept: Reservation::default(),
                begins: false,
            });
        }
        let now = Reservation::of(pages * u64::from(header.chunk.of), header.page_size);
        Some(Self {
            now,
            kept: Reservation {
                log: own.log,
                data: 2 * now.log,
            },
            begins: true,
        })
    }
}

/// Per-page overhead: the WAL frame header, the page hash, and the delta and WAL-index entries.
const PAGE_OVERHEAD_BYTES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use wallaby_raft_log::{LeaderId, Payload};
    use wallaby_wal::{
        Chunk, ClusterId, CommitTime, DatabaseHash, DeltaWriter, Encoding, PageCount, PageNumber,
    };

    /// A delta of one page.
    fn delta(cluster: u128, page_size: PageSize, chunk: Chunk) -> Payload {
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
            chunk,
            time: CommitTime::default(),
        };
        let mut delta = DeltaWriter::new(header, Encoding::Raw);
        delta.push(PageNumber::FIRST, &vec![1; page_size.len()]);
        Payload(delta.finish())
    }

    fn entry(term: u64, index: u64, chunk: Chunk) -> Entry {
        let leader_id = LeaderId { term, node_id: 1 };
        Entry {
            log_id: LogId::new(leader_id, index),
            payload: EntryPayload::Normal(delta(1, PageSize::DEFAULT, chunk)),
        }
    }

    /// Free space for `times` page images.
    fn free(times: u64) -> FreeSpace {
        FreeSpace {
            data: times * Reservation::of(1, PageSize::DEFAULT).log,
            log: None,
        }
    }

    #[test]
    fn unapplied_entries_keep_their_reservation() {
        let mut reservations = Reservations::default();
        let entry = |index| entry(1, index, Chunk::WHOLE);
        assert!(reservations.reserve(&[entry(1)], free(3), 0).is_err());
        assert_eq!(reservations.reserve(&[entry(1)], free(4), 0), Ok(()));
        assert!(
            reservations
                .reserve(&[entry(1), entry(2)], free(6), 0)
                .is_err()
        );
        // A resent entry needs no more space.
        assert_eq!(reservations.reserve(&[entry(1)], free(0), 0), Ok(()));
        assert_eq!(
            reservations.reserve(&[entry(1), entry(2)], free(7), 0),
            Ok(())
        );
        reservations.release(1);
        assert_eq!(
            reservations.reserve(&[entry(1), entry(3)], free(7), 0),
            Ok(())
        );
        reservations.release(3);
        assert_eq!(reservations.sum, Reservation::default());
    }

    #[test]
    fn entries_from_before_a_restart_need_no_space() {
        let mut reservations = Reservations::default();
        let entries = [1, 2, 3].map(|index| entry(1, index, Chunk::WHOLE));
        assert_eq!(reservations.reserve(&entries, free(0), 3), Ok(()));
        assert_eq!(reservations.sum, Reservation::default());
    }

    #[test]
    fn reported_space_suffices() {
        let mut reservations = Reservations::default();
        let entries = [1, 2].map(|index| entry(1, index, Chunk::WHOLE));
        let data = reservations
            .reserve(&entries, free(4), 0)
            .unwrap_err()
            .all();
        assert_eq!(
            reservations.reserve(&entries, FreeSpace { data, log: None }, 0),
            Ok(())
        );
    }

    #[test]
    fn replaced_entries_release_their_reservation() {
        let mut reservations = Reservations::default();
        let old = [1, 2, 3].map(|index| entry(1, index, Chunk::WHOLE));
        assert_eq!(reservations.reserve(&old, free(10), 0), Ok(()));
        assert_eq!(
            reservations.reserve(&[entry(2, 2, Chunk::WHOLE)], free(7), 0),
            Ok(())
        );
        assert_eq!(reservations.entries.len(), 2);
        reservations.release(2);
        assert_eq!(reservations.sum, Reservation::default());
    }

    #[test]
    fn first_chunk_reserves_for_whole_transaction() {
        let mut reservations = Reservations::default();
        let chunk = |number| {
            let chunk = Chunk { number, of: 10 };
            entry(1, u64::from(number), chunk)
        };
        assert!(reservations.reserve(&[chunk(1)], free(39), 0).is_err());
        assert_eq!(reservations.reserve(&[chunk(1)], free(40), 0), Ok(()));
        // Each chunk uses up some of the space that was free at the start.
        for number in 2..=10 {
            let free = free(40 - 2 * u64::from(number - 1));
            assert_eq!(reservations.reserve(&[chunk(number)], free, 0), Ok(()));
        }
        reservations.release(10);
        assert_eq!(reservations.sum, Reservation::default());
    }

    #[test]
    fn abandoned_transaction_releases_its_reservation() {
        let mut reservations = Reservations::default();
        let first = entry(1, 1, Chunk { number: 1, of: 10 });
        assert_eq!(reservations.reserve(&[first], free(40), 0), Ok(()));
        let next = [entry(1, 2, Chunk::WHOLE)];
        assert!(reservations.reserve(&next, free(4), 0).is_err());
        assert_eq!(reservations.reserve(&next, free(4), 1), Ok(()));
    }

    #[test]
    fn separate_log_disk_is_counted_separately() {
        let required = Reservation { log: 5, data: 15 };
        let log = Some(5);
        assert!(FreeSpace { data: 15, log }.holds(required));
        assert!(!FreeSpace { data: 14, log }.holds(required));
        assert!(
            !FreeSpace {
                data: 19,
                log: None
            }
            .holds(required)
        );
        assert_eq!(
            FreeSpace {
                data: 20,
                log: None
            }
            .without(required)
            .data,
            0
        );
    }
}
