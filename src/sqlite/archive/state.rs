//! Identifies the database state at an index of the Raft log.

use bytes::Bytes;
use wallaby_wal::{
    Chunk, ClusterId, CommitTime, DatabaseHash, DeltaHeader, Fence, FenceDecision, Position,
    Settings,
};

/// A database state, without its pages. It advances without reading the pages of deltas.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct State {
    /// The cluster that wrote the log.
    pub cluster: ClusterId,
    /// The last log index included in the state.
    pub index: u64,
    /// The database hash.
    pub hash: DatabaseHash,
    /// The timestamp of the last commit.
    pub time: CommitTime,
    /// The settings that a restore keeps.
    pub settings: Settings,
    fence: Fence,
    /// Whether a chunked transaction may have started before the fence did.
    is_mid_log: bool,
}

impl State {
    /// The state after the entry at `index`. `data` is the last entry that changed a page.
    #[must_use]
    pub fn at(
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
            settings: Settings::default(),
            fence: Fence::at(None, data),
            is_mid_log: false,
        }
    }

    /// Adds the settings that belong to the database. The others, such as the session secret and
    /// the webhook's progress, belong to the history of one cluster.
    #[must_use]
    pub fn with_settings(self, settings: Settings) -> Self {
        let settings = Settings {
            foreign_keys: settings.foreign_keys,
            secure_delete: settings.secure_delete,
            capture_index: settings.capture_index,
            catalog: settings.catalog,
            identity: settings.identity,
            mount_file: settings.mount_file,
            ..Settings::default()
        };
        Self { settings, ..self }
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
            let fits = if header.chunk.is_first() {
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

    /// Whether this entry is the commit that produced the state. The hash is compared as well as
    /// the position, because a node that was rolled back can write different data at the same
    /// position.
    #[must_use]
    pub fn is_result_of(&self, position: Position, delta: &Bytes) -> bool {
        let header = DeltaHeader::peek(delta);
        let is_same = header.is_some_and(|header| header.hash_after == self.hash);
        self.data() == Some(position) && is_same
    }

    /// Advances past the next delta of the log, and returns the fence's decision on it.
    pub(crate) fn follow(&mut self, position: Position, header: &DeltaHeader) -> FenceDecision {
        self.is_mid_log &= !header.chunk.is_first();
        let mut header = *header;
        if self.is_mid_log && header.chunk.is_last() {
            // The fence has not seen the earlier chunks, so only the base can be checked.
            header.chunk = Chunk::WHOLE;
        }
        let decision = self.fence.evaluate(&header, position);
        self.index = position.index;
        if decision == FenceDecision::Accept {
            self.hash = header.hash_after;
            self.time = header.time;
        }
        decision
    }
}
