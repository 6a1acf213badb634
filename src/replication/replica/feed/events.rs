//! Turns the captured rows of one commit into events, one chunk at a time.

use std::sync::Arc;

use super::Changes;
use super::commits::{Commit, unreadable};
use wallaby_runtime::requests::changes::{ChangeEvent, FeedError, FeedPosition, Gone};
use wallaby_sql::{Change, ChangeDecoder, MalformedChanges};
use wallaby_wal::Delta;

/// The events of one commit.
pub(crate) struct CommitEvents {
    commit: Commit,
    decoder: ChangeDecoder,
    /// The position after the last decoded change.
    decoded: FeedPosition,
    /// The number of leading changes that the consumer already has.
    skipped: u64,
    /// The transaction of the last decoded change, and the number of that change within it.
    order: (u32, u64),
    /// An event is held back until the next one shows whether it ends a transaction.
    held: Option<ChangeEvent>,
    /// Whether the consumer has had the chance to reserve memory for the row that is being read.
    is_row_announced: bool,
}

impl CommitEvents {
    /// Starts at `position`, which must be the one before the commit or within it.
    pub(crate) async fn open(
        source: &Arc<Changes>,
        mut commit: Commit,
        position: FeedPosition,
    ) -> Result<Self, FeedError> {
        let first = commit.next_chunk(source).await?;
        let first = first.ok_or_else(|| unreadable(commit.index, &MalformedChanges))?;
        let header = first.header();
        let before = FeedPosition::at(header.cluster, commit.base_index(), header.hash_before);
        if position.check.is_some() && position.check != before.check {
            return Err(Gone::OtherTimeline.into());
        }
        let mut events = Self {
            commit,
            decoder: ChangeDecoder::default(),
            decoded: before,
            skipped: position.events,
            order: (0, 0),
            held: None,
            is_row_announced: false,
        };
        events.push(&first)?;
        Ok(events)
    }

    /// The position at which the events start.
    pub(crate) const fn start(&self) -> FeedPosition {
        FeedPosition {
            events: self.skipped,
            ..self.decoded
        }
    }

    /// The position after the commit.
    pub(crate) fn end(&self) -> FeedPosition {
        let header = &self.commit.header;
        FeedPosition::at(header.cluster, self.commit.index, header.hash_after)
    }

    /// The memory that the undelivered part of the commit occupies, including all of a row that
    /// has been read in part.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let held = self
            .held
            .as_ref()
            .map_or(0, |event| event.change.values_bytes());
        self.commit.buffered_bytes() + self.decoder.capacity() + held
    }

    fn push(&mut self, chunk: &Delta) -> Result<(), FeedError> {
        let index = self.commit.index;
        let rows = chunk.rows().map_err(|error| unreadable(index, &error))?;
        self.decoder.push(rows.ok_or(Gone::NotCaptured { index })?);
        Ok(())
    }

    /// Appends the events of `tables` to `events`, and subtracts the encoded size of all decoded
    /// changes from `budget_bytes`. Returns `true` at the end of the commit, and `false` if the
    /// budget is used up first. A row that continues in the next chunk uses it up.
    pub(crate) async fn read(
        &mut self,
        source: &Arc<Changes>,
        tables: &[String],
        events: &mut Vec<ChangeEvent>,
        budget_bytes: &mut usize,
    ) -> Result<bool, FeedError> {
        let index = self.commit.index;
        let is_selected = |name: &str| {
            tables.is_empty() || tables.iter().any(|table| table.eq_ignore_ascii_case(name))
        };
        while *budget_bytes > 0 {
            let buffered = self.decoder.len();
            let next = self
                .decoder
                .next_change()
                .map_err(|error| unreadable(index, &error))?;
            *budget_bytes = budget_bytes.saturating_sub(buffered - self.decoder.len());
            if let Some((transaction, change)) = next {
                self.count(transaction);
                if self.decoded.events > self.skipped
                    && let Some(change) = change.for_tables(is_selected)
                {
                    events.extend(self.release(transaction));
                    self.held = Some(self.event(change));
                }
            } else if !self.is_row_announced
                && let Some((transaction, table)) = self.decoder.next_row()
            {
                if is_selected(&table.name) && self.decoded.events >= self.skipped {
                    events.extend(self.release(transaction));
                    self.is_row_announced = true;
                    *budget_bytes = 0;
                } else {
                    self.decoder.skip_row();
                    self.count(transaction);
                }
            } else if let Some(chunk) = self.commit.next_chunk(source).await? {
                self.push(&chunk)?;
            } else {
                events.extend(self.finish()?);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the held event, given the transaction of the next one.
    fn release(&mut self, transaction: u32) -> Option<ChangeEvent> {
        self.held.take().map(|previous| ChangeEvent {
            ends_transaction: previous.transaction != transaction,
            ..previous
        })
    }

    /// Moves past one change.
    const fn count(&mut self, transaction: u32) {
        let order = if self.order.0 == transaction {
            self.order.1 + 1
        } else {
            1
        };
        self.order = (transaction, order);
        self.decoded.events += 1;
        self.is_row_announced = false;
    }

    /// The event of the change that was counted last.
    const fn event(&self, change: Change) -> ChangeEvent {
        let (transaction, order) = self.order;
        ChangeEvent {
            change,
            index: self.commit.index,
            time_us: self.commit.header.time.0,
            transaction,
            order,
            ends_transaction: false,
            ends_commit: false,
            position: self.decoded,
        }
    }

    /// Returns the last event of the commit.
    fn finish(&mut self) -> Result<Option<ChangeEvent>, FeedError> {
        if !self.decoder.is_empty() {
            return Err(unreadable(self.commit.index, &MalformedChanges).into());
        }
        if self.decoded.events < self.skipped {
            return Err(Gone::OtherTimeline.into());
        }
        Ok(self.held.take().map(|last| ChangeEvent {
            ends_transaction: true,
            ends_commit: true,
            position: self.end(),
            ..last
        }))
    }
}
