//! Separates the spilled rows of a reply from the rest, so that they can be sent in pieces.
//!
//! The sender keeps [`DetachedRows`], which are all blocks in one sequence of bytes. The receiver
//! copies that sequence to a spill file, and attaches it to the reply with the [`RowsLayout`].

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use wallaby_pages::SpillFile;

use crate::results::packed_rows::{PackedRows, SpilledBlocks};
use crate::results::reply::{Reply, StatementResult};
use crate::session::step::{ErrorCode, StepError, StepOutcome};

/// The spilled rows of a reply.
#[derive(Debug)]
pub struct DetachedRows(Vec<Extent>);

/// The blocks of one result.
#[derive(Debug)]
struct Extent {
    file: Arc<SpillFile>,
    /// The offset of the end of the blocks, in `file` and in the whole sequence.
    file_end: u64,
    end: u64,
}

/// How [`DetachedRows`] are divided among the results of their reply.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct RowsLayout(Vec<ResultLayout>);

#[derive(Clone, Debug, Deserialize, Serialize)]
struct ResultLayout {
    /// The position among the reply's result sets.
    number: usize,
    rows: usize,
    block_bytes: Vec<u32>,
    overhead_bytes: u64,
}

impl DetachedRows {
    /// Takes the spilled rows out of a reply's result sets. Returns `None` if there are none.
    pub fn take<'a>(
        results: impl Iterator<Item = &'a mut PackedRows>,
    ) -> Option<(Self, RowsLayout)> {
        let mut extents = Vec::new();
        let mut layouts = Vec::new();
        let mut end = 0;
        for (number, result) in results.enumerate() {
            let Some((rows, blocks)) = result.take_spilled() else {
                continue;
            };
            let narrow = |bytes: &usize| u32::try_from(*bytes).expect("rows are below 2 GiB");
            let layout = ResultLayout {
                number,
                rows,
                block_bytes: blocks.block_bytes.iter().map(narrow).collect(),
                overhead_bytes: blocks.overhead_bytes,
            };
            end += layout.bytes();
            extents.push(Extent {
                file: blocks.file,
                file_end: blocks.start + layout.bytes(),
                end,
            });
            layouts.push(layout);
        }
        (!extents.is_empty()).then_some((Self(extents), RowsLayout(layouts)))
    }

    /// Returns up to `bytes_max` bytes at `offset`. Blocks.
    ///
    /// # Errors
    ///
    /// The spill file cannot be read.
    pub fn read(&self, mut offset: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut piece = Vec::new();
        for extent in &self.0[self.0.partition_point(|extent| extent.end <= offset)..] {
            let start = piece.len();
            let left = extent.end - offset;
            let length =
                usize::try_from(left).map_or(bytes_max, |left| left.min(bytes_max - start));
            piece.resize(start + length, 0);
            let file_offset = extent.file_end - left;
            extent.file.read_at(&mut piece[start..], file_offset)?;
            offset += length as u64;
            if piece.len() == bytes_max {
                break;
            }
        }
        Ok(piece)
    }
}

impl ResultLayout {
    fn bytes(&self) -> u64 {
        self.block_bytes.iter().copied().map(u64::from).sum()
    }
}

impl RowsLayout {
    /// The size of the detached rows.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(ResultLayout::bytes).sum()
    }

    /// The memory for the reply's column names, which the receiver must reserve in its file.
    #[must_use]
    pub fn overhead_bytes(&self) -> u64 {
        let each = self.0.iter().map(|result| result.overhead_bytes);
        each.fold(0, u64::saturating_add)
    }

    /// Puts the rows in `file` back into the result sets. Returns `false` if the layout names a
    /// result set that does not exist.
    #[must_use]
    pub fn attach<'a>(
        &self,
        file: &Arc<SpillFile>,
        results: impl Iterator<Item = &'a mut PackedRows>,
    ) -> bool {
        let mut results = results.enumerate();
        let mut start = 0;
        self.0.iter().all(|layout| {
            let blocks = SpilledBlocks {
                file: Arc::clone(file),
                start,
                block_bytes: layout
                    .block_bytes
                    .iter()
                    .map(|bytes| *bytes as usize)
                    .collect(),
                overhead_bytes: layout.overhead_bytes,
            };
            start += layout.bytes();
            let result = results.find(|(number, _)| *number == layout.number);
            result
                .map(|(_, result)| *result = PackedRows::spilled(layout.rows, blocks))
                .is_some()
        })
    }

    /// Replaces the results whose rows cannot be attached with an error that gives `reason`.
    /// Returns `false` unless `reply` is that of a session.
    pub fn fail(&self, reply: &mut Reply, reason: &str) -> bool {
        let last = reply.outcomes.last_mut().map(|outcome| &mut outcome.result);
        let Some(StatementResult::Steps(progress)) = last else {
            return false;
        };
        let outcomes = progress
            .results
            .iter_mut()
            .map(|result| &mut result.outcome);
        let is_executed = |outcome: &&mut StepOutcome| matches!(outcome, StepOutcome::Executed(_));
        let executed: Vec<_> = outcomes.filter(is_executed).collect();
        // Later steps have run as if these had succeeded.
        let is_query = |outcome: &&mut StepOutcome| match outcome {
            StepOutcome::Executed(outcome) => {
                outcome.last_insert_id.is_none() && !outcome.columns.is_empty()
            }
            _ => false,
        };
        let error = if executed.iter().all(is_query) {
            StepError::new(ErrorCode::TooLarge, reason)
        } else {
            StepError::new(
                ErrorCode::OutcomeUnknown,
                format!("the statement and the rest of its request have run, but: {reason}"),
            )
        };
        let mut detached = self.0.iter().map(|layout| layout.number).peekable();
        for (number, outcome) in executed.into_iter().enumerate() {
            if detached.next_if_eq(&number).is_some() {
                *outcome = StepOutcome::Failed(error.clone());
            }
        }
        true
    }
}
