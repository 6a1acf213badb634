//! The stream of change events for one consumer.
//!
//! A feed reads the log only when it is polled. A slow consumer therefore costs the memory for one
//! page of the log, and never delays a write.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::read_index::catch_up_with_leader;
use crate::feed::commits::CommitScanner;
use crate::feed::events::CommitEvents;
use crate::forwarding::messages::ReadPurpose;
use crate::instance::Replica;
use crate::instance::flags::request_webhook_start;
use crate::reads::ReadIndexKey;
use crate::slot::Slot;
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::logins::LoginError;
use wallaby_runtime::health::Health;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::changes::{
    ChangeEvent, Consumer, FeedError, FeedPosition, FeedRequest, FeedStart, Gone,
};
use wallaby_runtime::requests::consumers::Registration;
use wallaby_transport::BoxFuture;

/// The committed changes after a position, in commit order.
pub struct ChangeFeed {
    slot: Arc<Slot>,
    /// The feed ends with its replica, as it would with the process.
    health: Arc<Health>,
    request: FeedRequest,
    scanner: CommitScanner,
    current: Option<CommitEvents>,
    position: FeedPosition,
    /// The last commit to report.
    end_index: u64,
    /// When the leader last confirmed that this node is up to date, and the consumer is permitted.
    confirmed_at: Instant,
    /// When the first of the confirmations failed that have failed since then.
    failing_since: Option<Instant>,
    /// An error that follows the events which were last returned.
    failure: Option<FeedError>,
    registration: Option<Registration>,
}

pub(super) async fn open(slot: &Arc<Slot>, request: FeedRequest) -> Result<ChangeFeed, FeedError> {
    let replica = slot.replica()?;
    replica.restore.check_restored()?;
    let registration = match request.consumer {
        Consumer::Client(_) => {
            // After a failure, capture is reported as disabled below.
            drop(request_webhook_start(&replica).await);
            Some(replica.changes.consumers.register()?)
        }
        Consumer::Webhook => None,
    };
    let confirmed = confirm_feed(slot, &request.consumer, request.timeout).await;
    let applied = replica.store.applied_state.positions();
    // The setting becomes visible shortly before its entry counts as applied.
    let enabled_index = replica.store.settings.get().capture_index;
    let enabled_index = enabled_index.filter(|index| *index <= applied.index());
    let enabled_index = match (confirmed, enabled_index) {
        (Ok(()), None) => return Err(FeedError::Disabled),
        (confirmed, index) => confirmed.map(|()| index.unwrap_or(0))?,
    };
    let now = replica.changes.feed_position_after(applied.data);
    let position = match request.start {
        FeedStart::Earliest => FeedPosition::after_index(enabled_index),
        FeedStart::After(position) if position.index > applied.index() => {
            return Err(Gone::OtherTimeline.into());
        }
        FeedStart::Now => now,
        FeedStart::After(position) => position,
    };
    let mut feed = ChangeFeed {
        slot: Arc::clone(slot),
        health: Arc::clone(&replica.env.health),
        scanner: CommitScanner::after(position.index),
        current: None,
        position,
        end_index: if request.follows { u64::MAX } else { now.index },
        request,
        confirmed_at: Instant::now(),
        failing_since: None,
        failure: None,
        registration,
    };
    let _turn = replica.changes.consumers.turn_to_read().await;
    feed.check_start(&replica, now).await?;
    Ok(feed)
}

/// Catches up with the leader, and checks the consumer's permission on both nodes.
async fn confirm_feed(
    slot: &Slot,
    consumer: &Consumer,
    timeout: Duration,
) -> Result<(), RequestError> {
    let (purpose, caller) = match consumer {
        Consumer::Client(caller) => (ReadPurpose::Changes, caller.clone()),
        Consumer::Webhook => (ReadPurpose::Readiness, None),
    };
    check_permission(&**slot.replica()?, consumer)?;
    let key = ReadIndexKey { purpose, caller };
    catch_up_with_leader(slot, &key, timeout, Instant::now() + timeout).await
}

/// Checks the consumer's permission on this node.
fn check_permission(replica: &Replica, consumer: &Consumer) -> Result<(), RequestError> {
    let Consumer::Client(caller) = consumer else {
        return Ok(());
    };
    let authorizer = &replica.env.authorizer;
    if authorizer.permits(caller.as_ref(), &[Permission::Changes]) {
        Ok(())
    } else if authorizer.is_undecided(caller.as_ref()) {
        Err(RequestError::Busy(
            LoginError::CatalogUnavailable.to_string(),
        ))
    } else {
        Err(RequestError::NotPermitted("changes".to_owned()))
    }
}

impl ChangeFeed {
    /// The position that resumes the feed after all events that have been returned.
    #[must_use]
    pub const fn position(&self) -> FeedPosition {
        self.position
    }

    /// The memory that the feed holds until it is read further. A large row counts before it is
    /// read, so a consumer that cannot afford it can drop the feed.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        let current = self.current.as_ref();
        self.scanner.buffered_bytes() + current.map_or(0, CommitEvents::buffered_bytes)
    }

    /// Returns the next events, or `None` at the end of a feed that does not follow. The result is
    /// empty if the commits that were read have no selected events, or none arrived for a second.
    /// If the future is dropped, the feed must be dropped too.
    ///
    /// # Errors
    ///
    /// See [`FeedError`]. The consumer can open a new feed at [`Self::position`].
    #[expect(clippy::should_implement_trait, reason = "the method is asynchronous")]
    pub fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<ChangeEvent>>, FeedError>> {
        Box::pin(async move {
            if let Some(failure) = &self.failure {
                return Err(failure.clone());
            }
            if self.position.index >= self.end_index {
                return Ok(None);
            }
            let replica = self.slot.replica()?;
            if let Some(cause) = self.health.failure() {
                return Err(RequestError::OutOfService(cause).into());
            }
            self.confirm().await?;
            self.wait_for_commit(&replica).await?;
            let _turn = replica.changes.consumers.turn_to_read().await;
            check_permission(&replica, &self.request.consumer)?;
            let mut events = Vec::new();
            self.failure = self.read(&replica, &mut events).await.err();
            if let Some(registration) = &self.registration {
                registration.advance(self.position.index);
            }
            Ok(Some(events))
        })
    }

    /// Rejects a start position that cannot be served, or finds the earliest one that can.
    async fn check_start(
        &mut self,
        replica: &Arc<Replica>,
        now: FeedPosition,
    ) -> Result<(), FeedError> {
        loop {
            match self.open_next_commit(replica).await {
                Err(FeedError::Gone(Gone::Purged { .. }))
                    if self.request.start == FeedStart::Earliest => {}
                opened => break opened?,
            }
        }
        self.position = match &self.current {
            Some(commit) => commit.start(),
            None if self.request.start == FeedStart::Earliest => now,
            None => {
                let is_other = self
                    .position
                    .check
                    .zip(now.check)
                    .is_some_and(|(a, b)| a != b);
                if is_other || self.position.events > 0 {
                    return Err(Gone::OtherTimeline.into());
                }
                FeedPosition {
                    check: self.position.check.or(now.check),
                    ..now
                }
            }
        };
        if let Some(registration) = &self.registration {
            registration.advance(self.position.index);
        }
        Ok(())
    }

    async fn open_next_commit(&mut self, replica: &Arc<Replica>) -> Result<(), FeedError> {
        if let Some(commit) = self.scanner.next(&replica.changes).await? {
            self.current = Some(CommitEvents::open(&replica.changes, commit, self.position).await?);
        }
        Ok(())
    }

    /// Ends a feed whose node is cut off, so that the consumer moves to another node.
    async fn confirm(&mut self) -> Result<(), FeedError> {
        if self.confirmed_at.elapsed() < CONFIRM_INTERVAL {
            return Ok(());
        }
        match confirm_feed(&self.slot, &self.request.consumer, CONFIRM_TIMEOUT).await {
            Ok(()) => self.failing_since = None,
            Err(error @ RequestError::NotPermitted(_)) => return Err(error.into()),
            Err(error) => {
                if self
                    .failing_since
                    .get_or_insert_with(Instant::now)
                    .elapsed()
                    >= ISOLATION_MAX
                {
                    return Err(error.into());
                }
            }
        }
        self.confirmed_at = Instant::now();
        Ok(())
    }

    /// Waits briefly if the feed has returned everything that this node has applied.
    async fn wait_for_commit(&self, replica: &Replica) -> Result<(), FeedError> {
        let mut applied = replica.store.applied_state.watch();
        let index = self.position.index;
        if applied.borrow().data.is_some_and(|data| data.index > index) {
            return Ok(());
        }
        if replica.store.settings.get().capture_index.is_none() {
            return Err(FeedError::Disabled);
        }
        let committed =
            applied.wait_for(|applied| applied.data.is_some_and(|data| data.index > index));
        drop(tokio::time::timeout(IDLE_INTERVAL, committed).await);
        Ok(())
    }

    async fn read(
        &mut self,
        replica: &Arc<Replica>,
        events: &mut Vec<ChangeEvent>,
    ) -> Result<(), FeedError> {
        let mut budget_bytes = BATCH_BYTES;
        while budget_bytes > 0 && self.position.index < self.end_index {
            if self.current.is_none() {
                // Events that are ready do not wait for the next read of the log.
                if budget_bytes < BATCH_BYTES && !self.scanner.has_commits() {
                    break;
                }
                self.open_next_commit(replica).await?;
            }
            let Some(commit) = &mut self.current else {
                break;
            };
            let returned = events.len();
            let has_ended = commit
                .read(
                    &replica.changes,
                    &self.request.tables,
                    events,
                    &mut budget_bytes,
                )
                .await;
            if let Some(last) = events[returned..].last() {
                self.position = last.position;
            }
            if has_ended? {
                self.position = commit.end();
                self.current = None;
                budget_bytes = budget_bytes.saturating_sub(1);
            }
        }
        Ok(())
    }
}

/// The encoded size of the changes that one call decodes, which takes about a millisecond.
const BATCH_BYTES: usize = 64 << 10;
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Much longer than an election.
const ISOLATION_MAX: Duration = Duration::from_secs(10);
