//! Enables and disables change data capture, and replicates the webhook's acknowledgements.
//!
//! Captured rows need version 3 of the delta format, so every member must support it. The peer
//! request `CAPTURE` has no body. Its reply is a boolean: whether the peer has a webhook. An older
//! version replies with an empty message, as it does to every unknown request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;

use super::retention::RetainedLog;
use crate::api::auth::Credentials;
use crate::api::checks::{Check, Problem};
use crate::api::{LeaderError, RequestError};
use crate::peers::forward::{CaptureChange, ForwardedRequest, Operation, ReadPurpose};
use crate::peers::wire::{self, kind};
use crate::service::node::{Inner, Node};
use crate::service::read_index::ReadIndexKey;
use crate::store::capture_settings::{CaptureSettings, CaptureUpdate};
use transport::{BoxFuture, Priority};

/// What a node has replied to `CAPTURE`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Support {
    Unreachable,
    TooOld,
    WithoutWebhook,
    WithWebhook,
}

impl Node {
    /// Enables or disables change data capture for the cluster.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]; `InvalidInput` if a member prevents the change.
    pub fn set_capture(
        &self,
        is_enabled: bool,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let (inner, deadline) = (self.inner()?, Instant::now() + timeout);
            let change = if is_enabled {
                CaptureChange::Enable
            } else {
                CaptureChange::Disable
            };
            // The leader checks again, but an older leader could not even decode the request.
            inner.check_members(change).await?;
            self.run_on_leader(Operation::Capture(change), timeout, caller)
                .await?;
            // The caller expects this node's status to show the change.
            let key = ReadIndexKey {
                purpose: ReadPurpose::Readiness,
                caller: None,
            };
            self.catch_up_with_leader(&key, timeout, deadline).await
        })
    }

    /// On the leader, replicates that the webhook's receiver has all changes up to `index`. After a
    /// failure, the next leader merely delivers some changes again.
    pub fn acknowledge_changes(&self, index: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(inner) = self
                .inner()
                .ok()
                .filter(|it| it.cluster.leading().is_some())
            else {
                return;
            };
            let settings = inner.capture_settings();
            settings.propose_acknowledgement(index);
            // A waiting write would count against the idle limit of an open transaction. Its commit
            // carries the acknowledgement instead.
            if inner.cluster.transactions.lock_holder().is_none()
                && !settings.includes(&[CaptureUpdate::Acknowledge(index)])
            {
                drop(inner.commit_settings(ACKNOWLEDGE_TIMEOUT).await);
            }
        })
    }
}

/// Maintains the health checks, and enables capture for the webhook if the leader has not.
pub(crate) async fn monitor(inner: Arc<Inner>) {
    let reported = &inner.cluster.health.reported;
    loop {
        // An empty commit would make the archive treat an unused cluster as a conflicting timeline.
        // With an archive, the first write or the first consumer enables capture instead.
        let started = match inner.cluster.options.is_archived && !inner.is_start_rejected() {
            true => Ok(()),
            false => inner.request_webhook_start().await,
        };
        let problem = match started {
            Err(LeaderError::Rejected(error @ RequestError::InvalidInput(_))) => {
                Some(Problem::critical(
                    format!("Changes are not captured despite -cdc-config: {error}."),
                    "Complete the upgrade. The receiver will not get the writes made until then.",
                ))
            }
            _ => None,
        };
        reported.set(Check::ChangeCapture, problem);
        reported.set(Check::ChangeLag, RetainedLog::of(&inner).lag_problem());
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl Inner {
    pub(crate) fn capture_settings(&self) -> &CaptureSettings {
        self.reply_cache.capture_settings()
    }

    fn awaits_webhook_start(&self) -> bool {
        self.cluster.options.changes.has_webhook
            && !self.capture_settings().includes(updates(CaptureChange::StartWebhook))
            // The archive recognizes a restore only if it is the first commit.
            && self.check_restored().is_ok()
    }

    fn is_start_rejected(&self) -> bool {
        self.webhook_start
            .try_lock()
            .is_ok_and(|is_rejected| *is_rejected)
    }

    /// On any node, asks the leader to enable capture for `-cdc-config` if that is due.
    pub(super) async fn request_webhook_start(self: &Arc<Self>) -> Result<(), LeaderError> {
        if !self.awaits_webhook_start() {
            return Ok(());
        }
        self.check_members(CaptureChange::StartWebhook).await?;
        let route = self.route().ok_or(LeaderError::NotLeader)?;
        let work = Operation::Capture(CaptureChange::StartWebhook);
        self.dispatch(route, ForwardedRequest::new(work, WRITE_TIMEOUT, None))
            .await
            .map(drop)
    }

    /// Enables capture for `-cdc-config` if that is due. The leader calls this before each write,
    /// so that the receiver gets the first one too. An older member does not block writes.
    pub(crate) async fn start_webhook(&self) -> Result<(), LeaderError> {
        if !self.awaits_webhook_start() {
            return Ok(());
        }
        // Boxed, to keep the future of every write small.
        Box::pin(async {
            let mut is_rejected = self.webhook_start.lock().await;
            // Only the monitor retries, because a member that is down delays each attempt.
            if *is_rejected {
                return Ok(());
            }
            match self
                .change_capture(CaptureChange::StartWebhook, WRITE_TIMEOUT)
                .await
            {
                Err(LeaderError::Rejected(RequestError::InvalidInput(_))) => {
                    *is_rejected = true;
                    Ok(())
                }
                // Regardless of that outcome, the client's own write has not started.
                Err(LeaderError::Rejected(_)) => {
                    let reason = "enabling change data capture (-cdc-config) failed";
                    Err(RequestError::NotCommitted(reason.to_owned()).into())
                }
                changed => changed,
            }
        })
        .await
    }

    /// Commits a change of the setting on the leader.
    pub(crate) async fn change_capture(
        &self,
        change: CaptureChange,
        timeout: Duration,
    ) -> Result<(), LeaderError> {
        let (settings, updates) = (self.capture_settings(), updates(change));
        self.cluster.leading().ok_or(LeaderError::NotLeader)?;
        self.check_restored()?;
        if settings.includes(updates) {
            return self.confirmed().await.map(drop);
        }
        self.check_members(change).await?;
        let _proposal = settings.propose(updates);
        self.commit_settings(timeout).await?;
        if settings.includes(updates) {
            return Ok(());
        }
        let reason = "a concurrent request changed the setting, or the leader's disk is full";
        Err(RequestError::NotCommitted(reason.to_owned()).into())
    }

    /// Fails if a member prevents a change that is not in effect yet.
    async fn check_members(&self, change: CaptureChange) -> Result<(), RequestError> {
        if self.capture_settings().includes(updates(change)) {
            return Ok(());
        }
        let members = self.cluster.known_members();
        let replies = members
            .iter()
            .map(|it| self.capture_support(it.raft_id, &it.raft_addr));
        for (member, support) in members.iter().zip(join_all(replies).await) {
            let name = &member.name;
            return Err(RequestError::InvalidInput(match (change, support) {
                (CaptureChange::Enable | CaptureChange::StartWebhook, Support::TooOld) => format!(
                    "member {name} runs an older version of Wallaby without change data capture; \
                     upgrade or remove it first"
                ),
                (CaptureChange::Enable, Support::Unreachable) => format!(
                    "member {name} does not respond, so it may lack change data capture; start or \
                     remove it first"
                ),
                (CaptureChange::Disable, Support::WithWebhook) => format!(
                    "member {name} needs change data capture; restart it without -cdc-config first"
                ),
                _ => continue,
            }));
        }
        Ok(())
    }

    /// Fails if a node that asks to join could not read the log.
    pub(crate) async fn check_joining_node(
        &self,
        raft_id: u64,
        addr: &str,
    ) -> Result<(), RequestError> {
        if self.capture_settings().committed().enabled_index.is_some()
            && self.capture_support(raft_id, addr).await == Support::TooOld
        {
            let reason = "the cluster uses change data capture, which this node's version lacks; \
                          upgrade this node";
            return Err(RequestError::InvalidInput(reason.to_owned()));
        }
        Ok(())
    }

    /// Asks a node whether it supports capture.
    async fn capture_support(&self, raft_id: u64, addr: &str) -> Support {
        let has_webhook = if raft_id == self.cluster.membership.raft_id() {
            Ok(self.cluster.options.changes.has_webhook)
        } else {
            let peer = self.cluster.endpoint.peer(addr, Some(raft_id));
            match peer
                .request(kind::CAPTURE, Priority::Control, Bytes::new(), PEER_TIMEOUT)
                .await
            {
                Ok(reply) => wire::decode(&reply),
                Err(_) => return Support::Unreachable,
            }
        };
        match has_webhook {
            Ok(true) => Support::WithWebhook,
            Ok(false) => Support::WithoutWebhook,
            Err(_) => Support::TooOld,
        }
    }
}

const fn updates(change: CaptureChange) -> &'static [CaptureUpdate] {
    match change {
        CaptureChange::Enable => &[CaptureUpdate::Enable],
        CaptureChange::Disable => &[CaptureUpdate::Disable, CaptureUpdate::StopWebhook],
        CaptureChange::StartWebhook => &[CaptureUpdate::Enable, CaptureUpdate::StartWebhook],
    }
}

const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_millis(500);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
