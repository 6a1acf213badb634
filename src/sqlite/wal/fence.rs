//! The fence: the deterministic rule that decides which committed deltas take effect.
//!
//! A delta names its `base`, the data entry whose resulting state it was executed on. If the base
//! is not the last accepted data entry, the delta's pages belong to a different history: for
//! example, the leader executed it on top of an earlier batch that was later rejected. Applying the
//! pages would corrupt the database, so the entry becomes a no-op.
//!
//! The decision depends only on the log, so every node reaches the same one. The apply loop, redo
//! and the archive all use this module.

use wallaby_mutants::Bug;

use super::delta::DeltaHeader;
use super::position::Position;

/// The fence's decision for one delta.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FenceDecision {
    /// Apply the delta's pages, together with those of any staged chunks of its batch.
    Accept,
    /// Ignore the delta: it was executed on a different state, or earlier chunks are missing.
    Reject,
    /// Keep the delta's pages until the last chunk of its batch arrives.
    Stage,
}

/// The progress of a multi-chunk batch whose last chunk has not arrived yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct StagedChunks {
    origin: u64,
    epoch: u64,
    sequence: u64,
    of: u32,
    next: u32,
    term: u64,
    /// The entry before the first chunk. No checkpoint record or snapshot may advance past it while
    /// chunks are staged.
    pub floor: Option<Position>,
}

/// The state of the fence after a prefix of the log.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Fence {
    /// The last applied entry of any kind.
    pub last_applied: Option<Position>,
    /// The last data entry that was accepted.
    pub last_data: Option<Position>,
    /// The incomplete multi-chunk batch, if any.
    pub stage: Option<StagedChunks>,
}

impl Fence {
    /// Restores the state stored in a checkpoint record or snapshot, which never has staged chunks.
    #[must_use]
    pub const fn at(applied: Option<Position>, data: Option<Position>) -> Self {
        Self {
            last_applied: applied,
            last_data: data,
            stage: None,
        }
    }

    /// Returns the position up to which the database reflects every entry: the last applied entry
    /// or, while chunks are staged, the entry before the first chunk.
    #[must_use]
    pub fn materialized(&self) -> Option<Position> {
        self.stage.map_or(self.last_applied, |stage| stage.floor)
    }

    /// Advances past an entry that carries no delta.
    pub fn advance(&mut self, position: Position) {
        self.drop_stage_before(position.term);
        self.last_applied = Some(position);
    }

    /// Decides whether a delta takes effect, and advances past its entry.
    ///
    /// Call either this method or [`Fence::advance`] exactly once for each entry, in log order.
    pub fn evaluate(&mut self, header: &DeltaHeader, position: Position) -> FenceDecision {
        self.drop_stage_before(position.term);
        let continued = self.stage.filter(|stage| {
            (stage.origin, stage.epoch, stage.sequence)
                == (header.origin, header.epoch, header.sequence)
        });
        let floor = continued.map_or(self.last_applied, |stage| stage.floor);
        self.stage = None;
        let chunk = header.chunk;
        let in_order = match continued {
            Some(stage) => chunk.number == stage.next && chunk.of == stage.of,
            None => chunk.number == 1,
        };
        let is_base_current =
            header.base == self.last_data || wallaby_mutants::is(Bug::FenceIgnored);
        let decision = if !is_base_current || !in_order {
            FenceDecision::Reject
        } else if chunk.number == chunk.of {
            self.last_data = Some(position);
            FenceDecision::Accept
        } else {
            self.stage = Some(StagedChunks {
                origin: header.origin,
                epoch: header.epoch,
                sequence: header.sequence,
                of: chunk.of,
                next: chunk.number + 1,
                term: position.term,
                floor,
            });
            FenceDecision::Stage
        };
        self.last_applied = Some(position);
        decision
    }

    /// Chunks staged in an earlier term can never be completed, because their leader was replaced.
    fn drop_stage_before(&mut self, term: u64) {
        if self.stage.is_some_and(|stage| stage.term < term) {
            self.stage = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Chunk, ClusterId, CommitTime, DatabaseHash, PageCount, PageSize};

    fn at(term: u64, index: u64) -> Position {
        Position {
            term,
            node: 1,
            index,
        }
    }

    fn delta(sequence: u64, base: Option<Position>, number: u32, of: u32) -> DeltaHeader {
        DeltaHeader {
            cluster: ClusterId(1),
            origin: 1,
            epoch: 9,
            sequence,
            base,
            page_size: PageSize::DEFAULT,
            page_count: PageCount(1),
            hash_before: DatabaseHash(0),
            hash_after: DatabaseHash(0),
            chunk: Chunk { number, of },
            time: CommitTime::default(),
        }
    }

    #[test]
    fn accepts_delta_based_on_last_data_entry() {
        let mut fence = Fence::default();
        assert_eq!(
            fence.evaluate(&delta(1, None, 1, 1), at(1, 2)),
            FenceDecision::Accept
        );
        fence.advance(at(2, 3));
        fence.advance(at(2, 4));
        assert_eq!(
            fence.evaluate(&delta(7, None, 1, 1), at(2, 5)),
            FenceDecision::Reject
        );
        assert_eq!(fence.last_data, Some(at(1, 2)));
        assert_eq!(
            fence.evaluate(&delta(2, Some(at(1, 2)), 1, 1), at(2, 6)),
            FenceDecision::Accept
        );
        assert_eq!(fence, Fence::at(Some(at(2, 6)), Some(at(2, 6))));
    }

    #[test]
    fn restored_fence_makes_same_decisions() {
        let mut fence = Fence::default();
        assert_eq!(
            fence.evaluate(&delta(1, None, 1, 1), at(1, 1)),
            FenceDecision::Accept
        );
        assert_eq!(
            fence.evaluate(&delta(5, None, 1, 1), at(1, 2)),
            FenceDecision::Reject
        );
        let mut restarted = Fence::at(fence.last_applied, fence.last_data);
        let next = delta(2, Some(at(1, 1)), 1, 1);
        assert_eq!(
            restarted.evaluate(&next, at(1, 3)),
            fence.evaluate(&next, at(1, 3))
        );
        assert_eq!(restarted, fence);
    }

    #[test]
    fn accepts_chunks_only_complete_and_in_order() {
        let mut fence = Fence::at(Some(at(1, 4)), Some(at(1, 3)));
        let base = Some(at(1, 3));
        assert_eq!(
            fence.evaluate(&delta(2, base, 1, 3), at(1, 5)),
            FenceDecision::Stage
        );
        assert_eq!(fence.materialized(), Some(at(1, 4)));
        fence.advance(at(1, 6));
        assert_eq!(fence.materialized(), Some(at(1, 4)));
        assert_eq!(
            fence.evaluate(&delta(2, base, 2, 3), at(1, 7)),
            FenceDecision::Stage
        );
        assert_eq!(
            fence.evaluate(&delta(2, base, 3, 3), at(1, 8)),
            FenceDecision::Accept
        );
        assert_eq!(fence.materialized(), Some(at(1, 8)));
        assert_eq!(
            fence.evaluate(&delta(3, Some(at(1, 8)), 2, 2), at(1, 9)),
            FenceDecision::Reject
        );
    }

    #[test]
    fn rejects_last_chunk_after_gap() {
        let mut fence = Fence::default();
        assert_eq!(
            fence.evaluate(&delta(1, None, 1, 3), at(1, 1)),
            FenceDecision::Stage
        );
        assert_eq!(
            fence.evaluate(&delta(1, None, 3, 3), at(1, 2)),
            FenceDecision::Reject
        );
        assert_eq!(fence.materialized(), Some(at(1, 2)));
    }

    #[test]
    fn new_batch_or_term_drops_staged_chunks() {
        let mut fence = Fence::default();
        assert_eq!(
            fence.evaluate(&delta(1, None, 1, 2), at(1, 1)),
            FenceDecision::Stage
        );
        assert_eq!(
            fence.evaluate(&delta(2, None, 1, 1), at(1, 2)),
            FenceDecision::Accept
        );
        assert_eq!(
            fence.evaluate(&delta(1, None, 2, 2), at(1, 3)),
            FenceDecision::Reject
        );
        let base = Some(at(1, 2));
        assert_eq!(
            fence.evaluate(&delta(3, base, 1, 2), at(1, 4)),
            FenceDecision::Stage
        );
        fence.advance(at(2, 5));
        assert_eq!(fence.materialized(), Some(at(2, 5)));
        assert_eq!(
            fence.evaluate(&delta(3, base, 2, 2), at(2, 6)),
            FenceDecision::Reject
        );
    }
}
