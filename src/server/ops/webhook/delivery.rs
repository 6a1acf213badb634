//! The leader's delivery loop: reads the change feed, builds batches, and sends them in order.
//!
//! `Progress::delivered_index` never passes a message that the receiver has not accepted. That
//! includes the notice of a gap or of a dropped batch, so a leader change cannot hide a loss.

use std::convert::Infallible;
use std::time::Duration;
use std::{io, mem};

use http::StatusCode;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use wallaby_replica::ChangeFeed;
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::requests::changes::{
    ChangeEvent, Consumer, FeedError, FeedPosition, FeedRequest, FeedStart, Gone,
};

use super::batch::{Batch, Encoder, Message, Unsent, is_large};
use super::body::Body;
use super::progress::{Counter, RECEIVER_REMEDY, WebhookState, now_us};
use super::sink::{SendError, Sink};

/// Events from the feed, and the index up to which the feed has returned all commits.
type Chunk = Result<(Vec<ChangeEvent>, u64), FeedError>;

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error("cannot spool a large commit in the data directory: {0}")]
    Spool(#[from] io::Error),
}

struct Delivery<'a> {
    shared: &'a WebhookState,
    encoder: Encoder<'a>,
    sink: Sink,
    batch: Batch,
    /// Every commit up to this index was delivered, skipped, or is covered by `batch`.
    read_index: u64,
    /// The loss that `batch` starts with: the index of its message, and the reason.
    unreported_loss: Option<(u64, &'static str)>,
    /// The size of the last body of several messages that was rejected as too large, and when.
    too_large: Option<(u64, Instant)>,
}

/// Delivers the changes after `index` until the future is dropped.
pub(super) async fn deliver(shared: &WebhookState, index: u64) -> Infallible {
    let mut delivery = Delivery {
        shared,
        encoder: Encoder {
            options: &shared.options,
            node_id: &shared.node_id,
        },
        sink: Sink::default(),
        batch: Batch::default(),
        read_index: index,
        unreported_loss: None,
        too_large: None,
    };
    delivery.announce_new_cluster().await;
    loop {
        let Err(error) = delivery.follow().await;
        // Send what is complete, since the log may not have it any more.
        if !matches!(error, ReadError::Spool(_)) && delivery.deadline().is_some() {
            delivery.flush().await;
        }
        delivery.rewind();
        if let Err(error) = delivery.skip_gap(error).await {
            shared.fail(error.problem());
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Delivery<'_> {
    /// Sends a reset if the receiver knows the indexes of a cluster that this one has replaced.
    async fn announce_new_cluster(&mut self) {
        let database = &self.shared.database;
        let applied = database.archiving().applied_state();
        if !applied.is_ok_and(|it| {
            let known = it.settings.webhook_cluster;
            known.is_some_and(|known| known != it.cluster.fingerprint())
        }) {
            return;
        }
        self.unreported_loss = Some((self.read_index, "recovery"));
        while self.unreported_loss.is_some() {
            self.start_with_loss();
            self.flush().await;
        }
        // The next leader would otherwise send the reset again.
        while database.reset_webhook().await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Delivers the changes after `read_index` until reading them fails.
    async fn follow(&mut self) -> Result<Infallible, ReadError> {
        let start = FeedStart::After(FeedPosition::after_index(self.read_index));
        let feed = open(self.shared, start).await?;
        // `ChangeFeed::next` cannot be cancelled for a batch's deadline, but a receive can.
        let (sender, receiver) = mpsc::channel(1);
        tokio::select! {
            never = read_ahead(feed, sender) => match never {},
            failed = self.consume(receiver) => failed,
        }
    }

    async fn consume(
        &mut self,
        mut chunks: mpsc::Receiver<Chunk>,
    ) -> Result<Infallible, ReadError> {
        loop {
            let chunk = match self.deadline() {
                Some(deadline) => timeout_at(deadline, chunks.recv()).await.ok().flatten(),
                None => chunks.recv().await,
            };
            if let Some(chunk) = chunk {
                let (events, index) = chunk?;
                self.add(events, index).await?;
            }
            if self.deadline().is_some_and(|at| at <= Instant::now()) {
                self.flush().await;
            }
        }
    }

    /// When the batch must be sent. `None` if it is empty or incomplete.
    fn deadline(&self) -> Option<Instant> {
        let started = self.batch.started.filter(|_| !self.batch.is_incomplete())?;
        Some(started + self.shared.options.batch_delay_max)
    }

    async fn add(&mut self, events: Vec<ChangeEvent>, index: u64) -> io::Result<()> {
        let shared = self.shared;
        let last_time_us = events.last().map(|event| event.time_us);
        for event in events {
            let ended_commit = event.ends_commit.then_some(event.index);
            let dir = &shared.database.config().data_dir;
            self.encoder.push(&mut self.batch, event, dir).await?;
            if let Some(index) = ended_commit {
                self.read_index = index;
                if self.batch.is_full(&shared.options) {
                    self.flush().await;
                }
            }
        }
        self.read_index = self.read_index.max(index);
        if self.batch.messages.is_empty() {
            shared.recover();
            let mut progress = shared.progress.lock();
            progress.delivered_index = self.read_index;
            progress.reached_time_us = last_time_us;
        }
        Ok(())
    }

    /// Sends the batch, and starts the next one.
    async fn flush(&mut self) {
        let shared = self.shared;
        let batch = mem::take(&mut self.batch);
        shared
            .counters
            .add(Counter::Messages, batch.messages.len() as u64);
        shared.counters.add(Counter::Events, batch.events);
        {
            let mut progress = shared.progress.lock();
            progress.blocked_since.get_or_insert_with(Instant::now);
            progress.reached_time_us = batch.first_time_us;
        }
        let has_changes = batch.has_changes;
        let mut unsent = batch.finish();
        let Err(error) = self.send_all(&mut unsent).await else {
            shared.recover();
            shared.progress.lock().delivered_index = self.read_index;
            return;
        };
        if let Some(index) = unsent.last_index().filter(|_| has_changes) {
            let cause = format!(
                "The webhook dropped changes up to index {index} after transmit_max_retries: \
                 {error}."
            );
            shared.lose(Counter::Dropped, cause);
            self.unreported_loss = Some((index, "dropped"));
        }
        self.start_with_loss();
        sleep(shared.options.backoff_min).await;
    }

    /// Sends a batch in one request or, if the receiver finds that too large, in several.
    async fn send_all(&mut self, unsent: &mut Unsent) -> Result<(), SendError> {
        loop {
            let too_large = self
                .too_large
                .filter(|(_, at)| at.elapsed() < TOO_LARGE_TTL);
            let bytes_max = too_large.map_or(u64::MAX, |(bytes, _)| bytes / 2);
            let Some((body, messages)) = unsent.next_body(bytes_max) else {
                return Ok(());
            };
            let bytes = body.bytes();
            let count = messages.len();
            match self.send(body, messages).await {
                Err(SendError::Status(StatusCode::PAYLOAD_TOO_LARGE)) if count > 1 => {
                    self.too_large = Some((bytes, Instant::now()));
                    continue;
                }
                sent => sent?,
            }
            // The notice of a loss is the first message of its batch.
            self.unreported_loss = None;
            let index = messages[count - 1].index;
            unsent.accept(count);
            let mut progress = self.shared.progress.lock();
            progress.delivered_index = index;
            progress.sent_index = index;
            progress.blocked_since = Some(Instant::now());
            progress.failure = None;
        }
    }

    /// Sends a body until the receiver accepts it, the attempts are used up, or it must be split.
    async fn send(&mut self, body: Body, messages: &[Message]) -> Result<(), SendError> {
        let shared = self.shared;
        let options = &self.shared.options;
        let mut attempts = 0;
        let mut backoff = options.backoff_min;
        loop {
            // The caller notices the loss of leadership only at its next poll.
            while !shared.database.is_leader() {
                sleep(RETRY_INTERVAL).await;
            }
            let bytes = body.bytes();
            shared.counters.add(Counter::Bytes, bytes);
            let Err(error) = self.sink.send(options, body.clone()).await else {
                shared.counters.count(Counter::Delivered);
                return Ok(());
            };
            shared.counters.count(Counter::Failed);
            let sink = options.sink_name();
            shared.fail(match (&error, messages) {
                (SendError::Status(StatusCode::PAYLOAD_TOO_LARGE), [Message { index, .. }]) => {
                    let cause = format!(
                        "The webhook's receiver {sink} rejects the commit at index {index} as too \
                         large (status 413). The request has {bytes} bytes, and cannot be split."
                    );
                    Problem::critical(cause, TOO_LARGE_REMEDY)
                }
                (SendError::Status(StatusCode::PAYLOAD_TOO_LARGE), _) => return Err(error),
                _ => Problem::warning(
                    format!("Webhook requests of {bytes} bytes to {sink} are failing: {error}."),
                    RECEIVER_REMEDY,
                ),
            });
            attempts += 1;
            if options.attempts_max == Some(attempts) {
                return Err(error);
            }
            sleep(backoff).await;
            backoff = backoff.saturating_mul(2).min(options.backoff_max);
            shared.counters.count(Counter::Retries);
        }
    }

    /// Discards the batch, so that its changes are read again.
    fn rewind(&mut self) {
        let delivered = self.shared.progress.lock().delivered_index;
        self.read_index = self.unreported_loss.map_or(delivered, |(index, _)| index);
        self.start_with_loss();
    }

    /// Starts a new batch, with the notice of a loss if the receiver has yet to accept one.
    fn start_with_loss(&mut self) {
        self.batch = Batch::default();
        if let Some((index, reason)) = self.unreported_loss {
            self.encoder
                .push_loss(&mut self.batch, index, now_us(), reason);
        }
    }

    /// Continues at the oldest retained change if `error` says that earlier ones are gone for good.
    /// Returns any other error.
    async fn skip_gap(&mut self, error: ReadError) -> Result<(), ReadError> {
        let is_gone = matches!(error, ReadError::Feed(FeedError::Gone(_)));
        if !is_gone || error.unreachable_member().is_some() {
            return Err(error);
        }
        let earliest = open(self.shared, FeedStart::Earliest).await?;
        let index = earliest.position().index();
        if index <= self.read_index {
            return Err(error);
        }
        let cause = format!(
            "The webhook skipped the changes from index {} to {index}, which are not in the log.",
            self.read_index + 1
        );
        self.shared.lose(Counter::Gaps, cause);
        self.unreported_loss = Some((index, "gap"));
        self.rewind();
        Ok(())
    }
}

impl ReadError {
    /// A member that does not respond, and may still have the changes.
    fn unreachable_member(&self) -> Option<&str> {
        match self {
            Self::Feed(FeedError::Gone(Gone::Purged { unreachable, .. })) => unreachable.as_deref(),
            _ => None,
        }
    }

    fn problem(&self) -> Problem {
        match self.unreachable_member() {
            Some(member) => Problem::critical(
                format!("The webhook waits for {member}, which may have undelivered changes."),
                "Start that member. To skip the changes instead, remove it from the cluster.",
            ),
            None => Problem::warning(
                format!("The webhook cannot read changes: {self}."),
                "Check this node's log and its free disk space.",
            ),
        }
    }
}

async fn open(shared: &WebhookState, start: FeedStart) -> Result<ChangeFeed, FeedError> {
    let request = FeedRequest {
        start,
        tables: Vec::new(),
        follows: true,
        consumer: Consumer::Webhook,
        timeout: LEADER_TIMEOUT,
    };
    shared.database.changes(request).await
}

/// Reads the feed while the previous chunk is being delivered. Stops after an error.
async fn read_ahead(mut feed: ChangeFeed, chunks: mpsc::Sender<Chunk>) -> Infallible {
    while let Ok(slot) = chunks.reserve().await {
        let events = feed.next().await;
        let has_failed = events.is_err();
        let index = feed.position().index();
        let mut changes = events.iter().flatten().flatten().map(|event| &event.change);
        let has_large_row = changes.any(is_large);
        slot.send(events.map(|events| (events.unwrap_or_default(), index)));
        if has_failed {
            break;
        }
        if has_large_row {
            // An empty chunk occupies the channel until the row has left memory.
            drop(chunks.send(Ok((Vec::new(), index))).await);
        }
    }
    std::future::pending().await
}

pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// A rejection for size may be temporary, and small requests limit the throughput.
const TOO_LARGE_TTL: Duration = Duration::from_secs(600);
const TOO_LARGE_REMEDY: &str = "Raise the limit on the request body in the receiver or its proxy. \
    Alternatively set row_ids_only or table_filter in --cdc-config, or transmit_max_retries to \
    drop the message.";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
