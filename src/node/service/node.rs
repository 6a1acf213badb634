//! The [`Node`] handle, its shared state, and the entry points for SQL requests.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, watch};

use super::backup_flags::BackupFlag;
use super::disk_usage::DiskSample;
use super::forward_stream::WriteForwarder;
use super::read_index::ReadIndexBatcher;
use super::routing::{NoLeaderPolicy, RequestKey, Route};
use super::settings_leader::SettingsLeader;
use super::slot::{Slot, SlotState};
use super::sqlite_info::SqliteInfo;
use crate::api::active_requests::{self, ActiveRequests};
use crate::api::auth::Credentials;
use crate::api::authorizer::Authorizer;
use crate::api::client::{self, Client};
use crate::api::consumers::Consumers;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::health::Health;
use crate::api::idempotency_key::{IdempotencyKey, KeyGenerator};
use crate::api::options::NodeOptions;
use crate::api::outcomes::{Outcomes, RequestClass};
use crate::api::sampled::Sampled;
use crate::api::tasks::Tasks;
use crate::api::{
    Freshness, LeaderError, Level, ReadRequest, RequestError, SqlResponse, WriteRequest,
};
use crate::cluster::Cluster;
use crate::cluster::membership::Membership;
use crate::cluster::resignation::is_acting_leader;
use crate::cluster::validation::MessageValidator;
use crate::peers::append_feed::AwaitedIndex;
use crate::peers::forward::{ForwardedRequest, Operation, ReadGuarantees, ReadPurpose, SqlMode};
use crate::peers::large_results::LargeResults;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::store::disk_space::DiskSpace;
use crate::store::disk_watch::DiskWatch;
use crate::store::hash_chain::HashChain;
use crate::store::reply_cache::ReplyCache;
use crate::store::settings::SettingsStore;
use crate::store::snapshot::SnapshotRegistry;
use crate::store::stages::Stages;
use crate::store::write::{WriteQueue, served};
use crate::store::writer_thread::WriterHandle;
use sql::{CancelToken, Readers, Reply, Request, Writer};
use transport::BoxFuture;
use transport::Endpoint;

/// A handle to a running node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node {
    pub(super) shell: Arc<Shell>,
    /// Runs Raft and QUIC, isolated from the load of HTTP clients. The watch stops with it. Its
    /// tasks refer to the shell, which therefore cannot own it.
    pub(super) runtime: Arc<parking_lot::Mutex<Option<(tokio::runtime::Runtime, DiskWatch)>>>,
}

/// The state that exists from startup, even before the node belongs to a cluster.
pub(crate) struct Shell {
    pub(crate) options: NodeOptions,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) health: Arc<Health>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) endpoint: Endpoint,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) active_requests: Arc<ActiveRequests>,
    pub(crate) snapshots: Arc<SnapshotReceiver>,
    pub(crate) slot: Arc<Slot>,
    /// The tasks that outlive a replica, or precede it.
    pub(crate) tasks: Tasks,
}

/// The state of a node that belongs to a cluster.
pub(crate) struct Inner {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) writer_thread: Arc<WriterHandle>,
    pub(crate) stages: Arc<Stages>,
    pub(crate) active_requests: Arc<ActiveRequests>,
    pub(crate) writes: Arc<WriteQueue>,
    /// Generates idempotency keys for forwarded writes.
    pub(crate) keys: KeyGenerator,
    /// The cached replies to writes that have an idempotency key.
    pub(crate) reply_cache: Arc<ReplyCache>,
    pub(crate) settings: Arc<SettingsStore>,
    pub(super) settings_leader: SettingsLeader,
    pub(crate) read_index_batcher: ReadIndexBatcher,
    pub(crate) forwarder: WriteForwarder,
    /// Forwards the steps of open transactions. Writes that wait for such a transaction could fill
    /// the other stream.
    pub(crate) transaction_forwarder: WriteForwarder,
    /// The read indexes that followers are waiting for while this node is the leader.
    pub(crate) awaited: AwaitedIndex,
    pub(crate) backup_flags: [BackupFlag; 2],
    pub(crate) disk_sample: Sampled<DiskSample>,
    pub(crate) sqlite_info: OnceLock<SqliteInfo>,
    /// The durations of freezes and checkpoints.
    pub(crate) pinned_snapshots: Arc<SnapshotRegistry>,
    /// Receives snapshots from the leader.
    pub(crate) snapshots: Arc<SnapshotReceiver>,
    /// Limits the number of concurrent backups.
    pub(crate) backups: Arc<Semaphore>,
    /// Allows one load at a time.
    pub(crate) loads: Arc<Semaphore>,
    /// Whether this node must still restore the database from a backup.
    pub(crate) awaits_restore: AtomicBool,
    pub(crate) leader_restore: LeaderRestore,
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) validator: Arc<MessageValidator>,
    pub(crate) consumers: Consumers,
    pub(crate) large_results: LargeResults,
}

/// What this node knows about a pending restore on the leader.
#[derive(Default)]
pub(crate) struct LeaderRestore {
    pub(super) was_reported: AtomicBool,
    pub(super) is_ruled_out: AtomicBool,
    /// The cluster was created without a restore, or the restore is complete or cancelled.
    pub(super) is_over: AtomicBool,
}

impl Node {
    /// Runs statements that may write.
    ///
    /// # Errors
    ///
    /// See [`RequestError`], which also says when the write may have committed.
    pub fn execute(&self, write: WriteRequest) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(async move {
            let attempt = self.outcomes().begin(RequestClass::Write, write.timeout);
            let result = self.routed(SqlMode::Execute, write).await;
            attempt.finish(&result);
            result
        })
    }

    /// Runs statements that only read.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub fn query(&self, read: ReadRequest) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(async move {
            let mut attempt = self.outcomes().begin(RequestClass::Read, read.timeout);
            attempt.may_wait = read.index_min > 0;
            let result = self.run_query(read).await;
            attempt.finish(&result);
            result
        })
    }

    async fn run_query(&self, read: ReadRequest) -> Result<SqlResponse, RequestError> {
        if read.level == Level::None {
            return self.inner()?.read_local(read).await;
        }
        // A node whose disk hangs cannot catch up, so the leader serves the read.
        if read.level == Level::Linearizable && self.shell.health.disk.hung().is_none() {
            return self.read_linearizable(read, ReadPurpose::Query).await;
        }
        self.routed(SqlMode::Query(read.terms()), read.into()).await
    }

    /// Runs any statements: as a write if at least one of them writes, otherwise as a query.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub fn request(&self, read: ReadRequest) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(async move {
            let mut attempt = self.outcomes().begin(RequestClass::Read, read.timeout);
            match read.request.has_write_keyword() {
                true => attempt.mark_as_write(),
                false => attempt.may_wait = read.index_min > 0,
            }
            let result = self.run_request(read).await;
            attempt.finish(&result);
            result
        })
    }

    async fn run_request(&self, read: ReadRequest) -> Result<SqlResponse, RequestError> {
        let mode = SqlMode::Request(read.terms());
        let is_hung = self.shell.health.disk.hung().is_some();
        if matches!(read.level, Level::Strong | Level::Weak)
            || (read.level == Level::Linearizable && is_hung)
        {
            return self.routed(mode, read.into()).await;
        }
        let inner = self.inner()?;
        let deadline = Instant::now() + read.timeout;
        // Statements that cannot be classified with a possibly stale schema go to the leader.
        let is_read_only = inner.is_read_only(&read.request, deadline).await?;
        let read = ReadRequest {
            timeout: deadline.saturating_duration_since(Instant::now()),
            ..read
        };
        match (is_read_only, read.level) {
            (true, Level::Linearizable) => self.read_linearizable(read, ReadPurpose::Request).await,
            (true, _) => inner.read_local(read).await,
            (false, _) => self.routed(mode, read.into()).await,
        }
    }

    /// Whether this node is the leader and ready to execute writes.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner()
            .is_ok_and(|inner| inner.cluster.leading().is_some())
    }

    /// The outcomes of this node's client requests, from which its health is judged.
    #[must_use]
    pub fn outcomes(&self) -> &Outcomes {
        &self.shell.health.outcomes
    }

    /// The node's counters.
    #[must_use]
    pub fn counters(&self) -> &Counters<NodeCounter> {
        &self.shell.counters
    }

    /// Subscribes to the reason why the node failed. The process should exit once it is set.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shell.health.watch()
    }

    /// The options that the node was opened with.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.shell.options
    }

    /// Checks the credentials of a client that connected from `address`. The node's other methods
    /// treat a hashed password as wrong until this has verified it. A wrong password takes at least
    /// 100 ms, unless it repeats the previous one.
    pub async fn log_in(&self, credentials: Option<Credentials>, address: IpAddr) -> Client {
        let authorizer = &self.shell.authorizer;
        authorizer.log_in(credentials, Some(address)).await
    }

    /// Reports the audit events that have exceeded their budgets, and renews those. Call this every
    /// few seconds, and before the process exits.
    pub fn flush_audit_log(&self) {
        self.shell.authorizer.audit.flush();
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub fn has_credential_store(&self) -> bool {
        self.shell.authorizer.has_credential_store()
    }

    /// The advertised HTTP address.
    #[must_use]
    pub fn http_addr(&self) -> &str {
        &self.shell.options.http_adv_addr
    }

    pub(crate) fn inner(&self) -> Result<Arc<Inner>, RequestError> {
        let health = &self.shell.health;
        if let Some(reason) = health.failure().or_else(|| health.removal_reason()) {
            return Err(RequestError::OutOfService(reason));
        }
        match self.shell.slot.state() {
            SlotState::Open(inner) if !inner.cluster.is_closing.load(Ordering::Acquire) => {
                Ok(inner)
            }
            SlotState::Open(_) | SlotState::Closed => {
                let reason = "this node is shutting down".to_owned();
                Err(RequestError::OutOfService(reason))
            }
            SlotState::Opening => {
                let reason = "this node does not belong to a cluster yet".to_owned();
                let blocked = self.shell.disk_space.start_blocked();
                Err(RequestError::NotReady(blocked.unwrap_or(reason)))
            }
        }
    }

    /// Executes a request on the leader. A forwarded write gets an idempotency key, so that it can
    /// be retried on the next leader if the reply is lost. A traced write always gets a key, which
    /// identifies it on all nodes.
    async fn routed(
        &self,
        mode: SqlMode,
        write: WriteRequest,
    ) -> Result<SqlResponse, RequestError> {
        let deadline = Instant::now() + write.timeout;
        let policy = match mode {
            SqlMode::Query(_) => NoLeaderPolicy::WaitBriefly,
            SqlMode::Execute | SqlMode::Request(_) if write.key.is_some() => NoLeaderPolicy::Wait,
            SqlMode::Execute | SqlMode::Request(_) => NoLeaderPolicy::Reject,
        };
        let (write, key) = (&write, &RequestKey::new(write.key));
        self.route_to_leader(deadline, policy, key, |inner, route, left| async move {
            inner.check_readable()?;
            let key = match (&route, mode) {
                (Route::Local, _) if !active_requests::is_traced() => key.known(),
                (_, SqlMode::Query(_)) => None,
                _ if Writer::runs_alone(&write.request) => key.known(),
                _ if inner.reply_cache.is_crowded() => key.known(),
                _ => Some(key.get_or_generate(&inner.keys)),
            };
            let request = write.request.clone();
            let work = Operation::Run { mode, request, key };
            let forwarded = ForwardedRequest::new(work, left, write.caller.clone());
            inner.dispatch(route, forwarded).await?.into_sql_response()
        })
        .await
    }
}

impl Inner {
    /// Runs statements on the leader.
    pub(crate) async fn serve(
        &self,
        mode: SqlMode,
        request: Request,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<SqlResponse, LeaderError> {
        match mode {
            SqlMode::Execute => {
                let write = WriteRequest::new(request, timeout);
                self.write_as_leader(WriteRequest { key, ..write }).await
            }
            SqlMode::Query(terms) => self.read_as_leader(terms.read(request, timeout)).await,
            SqlMode::Request(terms) => {
                let read = terms.read(request, timeout);
                self.request_as_leader(ReadRequest { key, ..read }).await
            }
        }
    }

    /// Checks that this node is the leader, and that the database is ready for a client's write.
    pub(super) async fn check_writable(&self) -> Result<(), LeaderError> {
        if self.cluster.leading().is_none() {
            return Err(LeaderError::NotLeader);
        }
        self.check_restored()?;
        self.settings_leader.apply_flags().await
    }

    /// Serves a write on the leader.
    pub(crate) async fn write_as_leader(
        &self,
        write: WriteRequest,
    ) -> Result<SqlResponse, LeaderError> {
        self.check_writable().await?;
        let written = self
            .writes
            .write(write.request.into(), write.key, write.timeout);
        let (reply, raft_index) = written.await?;
        Ok(served(
            reply,
            raft_index,
            &self.cluster.options.http_adv_addr,
        ))
    }

    /// Serves a unified request on the leader, as a read or a write depending on its statements.
    pub(crate) async fn request_as_leader(
        &self,
        read: ReadRequest,
    ) -> Result<SqlResponse, LeaderError> {
        if self.cluster.leading().is_none() {
            return Err(LeaderError::NotLeader);
        }
        let deadline = Instant::now() + read.timeout;
        let is_read_only = self.is_read_only(&read.request, deadline).await;
        let read = ReadRequest {
            timeout: deadline.saturating_duration_since(Instant::now()),
            ..read
        };
        // rqlite runs a strong request on its write connection, where the pragma persists.
        let persists = read.level == Level::Strong && Writer::sets_foreign_keys(&read.request);
        if is_read_only? && !persists {
            return self.read_as_leader(read).await;
        }
        self.write_as_leader(read.into()).await
    }

    /// Runs statements on the local database, subject only to the request's staleness bounds.
    pub(crate) async fn read_local(&self, read: ReadRequest) -> Result<SqlResponse, RequestError> {
        let deadline = Instant::now() + read.timeout;
        self.check_locally_readable(deadline).await?;
        self.applied(read.index_min, deadline).await?;
        let reply = if read.freshness.is_some_and(|limit| self.is_stale(limit)) {
            Reply {
                outcomes: Vec::new(),
                error: Some("stale read".to_owned()),
            }
        } else {
            self.read(read.request, deadline).await?
        };
        Ok(served(reply, None, &self.cluster.options.http_adv_addr))
    }

    /// Whether the local database may exceed the staleness bound. The leader's never does.
    fn is_stale(&self, limit: Freshness) -> bool {
        if limit.max.is_zero() || is_acting_leader(&self.cluster) {
            return false;
        }
        let within = |age: Option<Duration>| age.is_some_and(|age| age <= limit.max);
        let applied = self.cluster.applied_state.positions().index();
        !within(self.cluster.contact.since_contact())
            || (limit.strict && !within(self.cluster.contact.age(applied)))
    }

    /// Runs a request on a read connection. The query is cancelled at the deadline, or when this
    /// future is dropped, as on a client disconnect. If the query hits a corrupt page, it is
    /// retried after the page is repaired.
    pub(crate) async fn read(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Reply, RequestError> {
        let mut request = request;
        for _ in 0..REPAIRS_MAX {
            let cancel_token = client::cancel_token();
            let _cancel_on_drop = cancel_token.drop_guard();
            active_requests::set_running_locally(&cancel_token);
            let readers = self.readers()?;
            let disk = &self.cluster.health.disk;
            let inline = match disk.inline_read() {
                Some(_inline) => readers.try_fast_path(request, &cancel_token),
                None => Err(request),
            };
            let read = match inline {
                Ok(read) => read,
                Err(request) => {
                    let (sender, reply) = tokio::sync::oneshot::channel();
                    let done = Box::new(move |reply| drop(sender.send(reply)));
                    readers
                        .submit_verified(request, cancel_token, done)
                        .map_err(|full| RequestError::Overloaded(full.to_string()))?;
                    Box::pin(disk.unless_hung(await_reader(deadline, reply))).await??
                }
            };
            match read {
                Ok(reply) => return Ok(reply),
                Err(unread) => {
                    self.cluster
                        .repairs
                        .wait_repaired(unread.corruption, deadline)
                        .await?;
                    request = unread.request;
                }
            }
        }
        let reason = "the query repeatedly hit corrupt pages on this node".to_owned();
        Err(RequestError::Corrupt(reason))
    }

    /// Whether a request is read-only. Cancelled under the same conditions as [`Self::read`].
    pub(crate) async fn is_read_only(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let cancel_token = CancelToken::default();
        let _cancel_on_drop = cancel_token.drop_guard();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let done = Box::new(move |_request, read_only| {
            // The request may have been cancelled.
            let _ = sender.send(read_only);
        });
        self.readers()?
            .classify(request.clone(), cancel_token, done)
            .map_err(|full| RequestError::Overloaded(full.to_string()))?;
        let disk = &self.cluster.health.disk;
        disk.unless_hung(await_reader(deadline, receiver)).await?
    }

    pub(super) fn readers(&self) -> Result<&Readers, RequestError> {
        let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
        self.cluster.watches.readers.get().ok_or_else(missing)
    }
}

impl ReadRequest {
    /// The read options that are forwarded with the request.
    fn terms(&self) -> ReadGuarantees {
        ReadGuarantees {
            level: self.level,
            index_min: self.index_min,
        }
    }
}

impl ReadGuarantees {
    /// Rebuilds a forwarded read. Its credentials have already been checked.
    pub(super) fn read(self, request: Request, timeout: Duration) -> ReadRequest {
        ReadRequest {
            index_min: self.index_min,
            ..ReadRequest::new(request, self.level, timeout)
        }
    }
}

impl From<ReadRequest> for WriteRequest {
    /// The consistency level is forwarded separately.
    fn from(read: ReadRequest) -> Self {
        Self {
            request: read.request,
            timeout: read.timeout,
            caller: read.caller,
            key: read.key,
        }
    }
}

/// Waits for a reader thread's result until the deadline.
pub(super) async fn await_reader<T>(
    deadline: Instant,
    receiver: tokio::sync::oneshot::Receiver<T>,
) -> Result<T, RequestError> {
    match tokio::time::timeout_at(deadline.into(), receiver).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(_)) => Err(RequestError::OutOfService(
            "the readers have stopped".to_owned(),
        )),
        Err(_) => Err(RequestError::TimedOut(
            "the query was cancelled; increase the `timeout` parameter".to_owned(),
        )),
    }
}

/// The maximum number of page repairs that one query waits for.
pub(super) const REPAIRS_MAX: usize = 16;
