//! The database at one place of the log, as far as the log tells.

use bytes::Bytes;
use wal::{ClusterId, CommitTime, DatabaseHash, DeltaHeader, DeltaVerdict, Fence, Part, Position};

/// A state of the database. It follows the log by what deltas say of themselves.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct State {
    /// Whose log it is.
    pub cluster: ClusterId,
    /// The last entry before which everything is in the state.
    pub index: u64,
    /// The hash of all pages.
    pub hash: DatabaseHash,
    /// When the last change was committed.
    pub time: CommitTime,
    fence: Fence,
    /// Whether a chunked transaction may have started before the fence did.
    is_mid_log: bool,
}

impl State {
    /// The state after some entry; `data` is the last one that changed a page.
    #[must_use]
    pub const fn at(
        cluster: ClusterId,
        index: u64,
        data: Option<Position>,
        hash: DatabaseHash,
        time: CommitTime,
    ) -> Self {
        Self {
            cluster,
            index,
            hash,
            time,
            fence: Fence::at(None, data),
            is_mid_log: false,
        }
    }

    /// Marks a state that was read from a log object, which can start within a transaction.
    pub(crate) const fn mid_log(self) -> Self {
        Self {
            is_mid_log: true,
            ..self
        }
    }

    /// The index of the last entry that changed a page, or 0.
    #[must_use]
    pub fn data_index(&self) -> u64 {
        self.data().map_or(0, |position| position.index)
    }

    /// Whether a delta was executed on this state. A later chunk of a transaction counts only if
    /// `is_adjacent` says that no chunk lies between the state and the delta.
    #[must_use]
    pub fn is_base_of(&self, delta: &Bytes, is_adjacent: bool) -> bool {
        DeltaHeader::peek(delta).is_some_and(|header| {
            let fits = if header.part.is_first() {
                header.hash_before == self.hash
            } else {
                is_adjacent
            };
            fits && header.base == self.data()
        })
    }

    /// The last entry that changed a page.
    #[must_use]
    pub const fn data(&self) -> Option<Position> {
        self.fence.last_data
    }

    /// Whether this entry was the last that changed a page. Its place alone says too little: a node
    /// that was put back may write other things in the same places.
    #[must_use]
    pub fn comes_from(&self, position: Position, delta: &Bytes) -> bool {
        let header = DeltaHeader::peek(delta);
        let is_same = header.is_some_and(|header| header.hash_after == self.hash);
        self.data() == Some(position) && is_same
    }

    /// Passes the next delta of the log.
    pub(crate) fn follow(&mut self, position: Position, header: &DeltaHeader) -> DeltaVerdict {
        self.is_mid_log &= !header.part.is_first();
        let mut header = *header;
        if self.is_mid_log && header.part.is_last() {
            // The fence has not seen the earlier chunks, so only the base can be checked.
            header.part = Part::WHOLE;
        }
        let verdict = self.fence.judge(&header, position);
        self.index = position.index;
        if verdict == DeltaVerdict::Accept {
            self.hash = header.hash_after;
            self.time = header.time;
        }
        verdict
    }
}
