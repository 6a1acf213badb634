//! The node: its public face, and the routing of requests to whoever leads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, watch};

use super::backup_flags::BackupFlag;
use super::facts::SqliteFacts;
use super::footprint::Footprints;
use super::read_index::Questions;
use super::relay::Relay;
use super::routing::{KeyOnTheWay, Route, Vacancy};
use crate::api::caller::{Credentials, Doorkeeper, Permission};
use crate::api::counters::{Counters, NodeCounter};
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use crate::api::under_way::{self, CallsUnderWay};
use crate::api::write_key::{WriteKey, WriteKeys};
use crate::api::{Freshness, Level, NotLed, ReadRequest, Refusal, Served, WriteRequest};
use crate::cluster::Cluster;
use crate::cluster::membership::Membership;
use crate::peers::append_feed::Awaited;
use crate::peers::image_receiver::ImageReceiver;
use crate::peers::leader_call::{Call, LeaderCall, Purpose, ReadTerms, Work};
use crate::store::disk_space::Room;
use crate::store::image::Freezes;
use crate::store::owner::Owner;
use crate::store::receipts::Receipts;
use crate::store::stages::Stages;
use crate::store::write::{WriteQueue, served};
use sql::{Interest, Readers, Reply, Request, Writer};
use transport::BoxFuture;
use transport::Endpoint;

/// A running node. Clones are handles on the same one.
#[derive(Clone)]
pub struct Node {
    pub(crate) shell: Arc<Shell>,
}

/// What exists from the start, before the node belongs to a cluster.
pub(crate) struct Shell {
    pub(crate) options: NodeOptions,
    pub(crate) doorkeeper: Arc<Doorkeeper>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) health: Arc<Health>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) endpoint: Endpoint,
    pub(crate) room: Arc<Room>,
    pub(crate) under_way: Arc<CallsUnderWay>,
    pub(crate) inner: OnceLock<Arc<Inner>>,
    /// Raft and QUIC run here, away from HTTP and its clients.
    pub(crate) runtime: parking_lot::Mutex<Option<tokio::runtime::Runtime>>,
}

/// Everything behind a node that belongs to a cluster.
pub(crate) struct Inner {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) doorkeeper: Arc<Doorkeeper>,
    pub(crate) owner: Arc<Owner>,
    pub(crate) stages: Arc<Stages>,
    /// What clients have under way on this node.
    pub(crate) under_way: Arc<CallsUnderWay>,
    pub(crate) writes: Arc<WriteQueue>,
    /// Draws keys for writes that go to another node.
    pub(crate) keys: WriteKeys,
    /// The answers to writes with a key.
    pub(crate) receipts: Arc<Receipts>,
    pub(crate) questions: Questions,
    /// What hands writes to the leader.
    pub(crate) relay: Relay,
    /// What followers wait for while this node leads.
    pub(crate) awaited: Awaited,
    pub(crate) backup_flags: [BackupFlag; 2],
    pub(crate) footprints: Footprints,
    pub(crate) facts: OnceLock<SqliteFacts>,
    /// How long freezing and checkpoints have taken.
    pub(crate) freezes: Arc<Freezes>,
    /// Where databases arrive.
    pub(crate) images: Arc<ImageReceiver>,
    /// Places for backups on their way to clients.
    pub(crate) backups: Arc<Semaphore>,
    /// The place for a load.
    pub(crate) loads: Arc<Semaphore>,
    /// Whether the database is still to come from a backup.
    pub(crate) awaits_restore: AtomicBool,
    pub(crate) leader_restore: LeaderRestore,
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
    /// See [`Refusal`]; only `Unknown` may have been committed.
    pub fn execute(&self, write: WriteRequest) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move { self.routed(Call::Execute, write).await })
    }

    /// Runs statements that only read.
    ///
    /// # Errors
    ///
    /// See [`Refusal`].
    pub fn query(&self, read: ReadRequest) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move {
            if read.level == Level::None {
                return self.inner()?.read_local(read).await;
            }
            if read.level == Level::Linearizable {
                return self.read_here(read, Purpose::Query).await;
            }
            self.routed(Call::Query(read.terms()), read.into()).await
        })
    }

    /// Runs any statements: through the log if one of them writes, else as a query.
    ///
    /// # Errors
    ///
    /// See [`Refusal`].
    pub fn request(&self, read: ReadRequest) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move {
            let call = Call::Request(read.terms());
            if matches!(read.level, Level::Strong | Level::Weak) {
                return self.routed(call, read.into()).await;
            }
            let inner = self.inner()?;
            let deadline = Instant::now() + read.timeout;
            // What an older schema than the leader's cannot judge, the leader does.
            let is_read_only = inner.is_read_only(&read.request, deadline).await?;
            let read = ReadRequest {
                timeout: deadline.saturating_duration_since(Instant::now()),
                ..read
            };
            match (is_read_only, read.level) {
                (true, Level::Linearizable) => self.read_here(read, Purpose::Request).await,
                (true, _) => inner.read_local(read).await,
                (false, _) => self.routed(call, read.into()).await,
            }
        })
    }

    /// Whether this node leads, and may execute.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.inner()
            .is_ok_and(|inner| inner.cluster.leading().is_some())
    }

    /// What the node counts.
    #[must_use]
    pub fn counters(&self) -> &Counters<NodeCounter> {
        &self.shell.counters
    }

    /// A watch on why the node stopped serving; the process should end when it does.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shell.health.watch()
    }

    /// What the node was told when it was opened.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.shell.options
    }

    /// Whether a caller may do all of this on this node.
    pub async fn permits(
        &self,
        caller: Option<&Credentials>,
        permissions: &'static [Permission],
    ) -> bool {
        let doorkeeper = &self.shell.doorkeeper;
        doorkeeper.permits(caller, permissions).await
    }

    /// Whether this node asks who its callers are.
    #[must_use]
    pub fn has_authority(&self) -> bool {
        self.shell.doorkeeper.has_authority()
    }

    /// The advertised HTTP address.
    #[must_use]
    pub fn http_addr(&self) -> &str {
        &self.shell.options.http_adv_addr
    }

    pub(crate) fn inner(&self) -> Result<&Arc<Inner>, Refusal> {
        let health = &self.shell.health;
        if let Some(why) = health.failure().or_else(|| health.dismissal()) {
            return Err(Refusal::OutOfService(why));
        }
        let missing = || {
            let why = "this node does not belong to a cluster yet".to_owned();
            Refusal::NotReady(self.shell.room.start_blocked().unwrap_or(why))
        };
        let inner = self.shell.inner.get().ok_or_else(missing)?;
        if inner.cluster.is_closing.load(Ordering::Acquire) {
            let why = "this node is shutting down".to_owned();
            return Err(Refusal::OutOfService(why));
        }
        Ok(inner)
    }

    /// Has the leader serve a request. A write that goes to another node has a key: if that one
    /// dies with the answer, its successor is asked. One that is traced has a key in any case, by
    /// which all nodes know it.
    async fn routed(&self, call: Call, write: WriteRequest) -> Result<Served, Refusal> {
        let deadline = Instant::now() + write.timeout;
        let vacancy = match call {
            Call::Query(_) => Vacancy::WaitBriefly,
            Call::Execute | Call::Request(_) if write.key.is_some() => Vacancy::Wait,
            Call::Execute | Call::Request(_) => Vacancy::Refuse,
        };
        let (write, key) = (&write, &KeyOnTheWay::new(write.key));
        self.at_leader(deadline, vacancy, key, |inner, route, left| async move {
            inner.check_readable()?;
            let key = match (&route, call) {
                (Route::Here, _) if !under_way::is_traced() => key.known(),
                (_, Call::Query(_)) => None,
                _ if Writer::runs_alone(&write.request) => key.known(),
                _ => Some(key.drawn(&inner.keys)),
            };
            let request = write.request.clone();
            let work = Work::Run { call, request, key };
            let call = LeaderCall::new(work, left, write.caller.clone());
            inner.done_at(route, call).await?.served()
        })
        .await
    }
}

impl Inner {
    /// Runs statements on the node that leads.
    pub(crate) async fn serve(
        &self,
        call: Call,
        request: Request,
        key: Option<WriteKey>,
        timeout: Duration,
    ) -> Result<Served, NotLed> {
        match call {
            Call::Execute => {
                let write = WriteRequest::new(request, timeout);
                self.lead_write(WriteRequest { key, ..write }).await
            }
            Call::Query(terms) => self.lead_read(terms.read(request, timeout)).await,
            Call::Request(terms) => {
                let read = terms.read(request, timeout);
                self.lead_request(ReadRequest { key, ..read }).await
            }
        }
    }

    /// A write on the node that leads.
    pub(crate) async fn lead_write(&self, write: WriteRequest) -> Result<Served, NotLed> {
        if self.cluster.leading().is_none() {
            return Err(None);
        }
        self.check_restored()?;
        self.restore_foreign_keys().await?;
        let (reply, raft_index) = self.writes.write(write).await?;
        Ok(served(
            reply,
            raft_index,
            &self.cluster.options.http_adv_addr,
        ))
    }

    /// A mix of reads and writes on the node that leads.
    pub(crate) async fn lead_request(&self, read: ReadRequest) -> Result<Served, NotLed> {
        if self.cluster.leading().is_none() {
            return Err(None);
        }
        let deadline = Instant::now() + read.timeout;
        let is_read_only = self.is_read_only(&read.request, deadline).await;
        let read = ReadRequest {
            timeout: deadline.saturating_duration_since(Instant::now()),
            ..read
        };
        // rqlite runs a strong request on its write connection, where the pragma persists.
        let persists = read.level == Level::Strong && Writer::sets_foreign_keys(&read.request);
        if is_read_only.map_err(Some)? && !persists {
            return self.lead_read(read).await;
        }
        self.lead_write(read.into()).await
    }

    /// Runs statements on the local database, whatever its age unless that is limited.
    pub(crate) async fn read_local(&self, read: ReadRequest) -> Result<Served, Refusal> {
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

    /// Whether the local database may be older than asked for. A leader's own never is.
    fn is_stale(&self, limit: Freshness) -> bool {
        if limit.max.is_zero() || self.cluster.raft.is_leader() {
            return false;
        }
        let within = |age: Option<Duration>| age.is_some_and(|age| age <= limit.max);
        let applied = self.cluster.frontier.reached().index();
        !within(self.cluster.contact.silence())
            || (limit.strict && !within(self.cluster.contact.age(applied)))
    }

    /// Runs a request on a reader. It ends there when this future is dropped, as when the client
    /// has gone, and at the deadline. Damaged pages that it needs are mended first.
    pub(crate) async fn read(&self, request: Request, deadline: Instant) -> Result<Reply, Refusal> {
        let mut request = request;
        for _ in 0..MENDINGS_MAX {
            let interest = Interest::default();
            let _waiting = interest.waiting();
            under_way::waits_with(&interest);
            let readers = self.readers()?;
            let read = match readers.try_at_once(request, &interest) {
                Ok(read) => read,
                Err(request) => {
                    let (answer, reply) = tokio::sync::oneshot::channel();
                    let done = Box::new(move |reply| drop(answer.send(reply)));
                    readers
                        .submit_watched(request, interest, done)
                        .map_err(|full| Refusal::Overloaded(full.to_string()))?;
                    by(deadline, reply).await?
                }
            };
            match read {
                Ok(reply) => return Ok(reply),
                Err(unread) => {
                    self.cluster.repairs.mended(unread.damage, deadline).await?;
                    request = unread.request;
                }
            }
        }
        let why = "pages are damaged again and again on this node".to_owned();
        Err(Refusal::Damaged(why))
    }

    /// Whether a request only reads; ends as [`Self::read`] does.
    pub(crate) async fn is_read_only(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let interest = Interest::default();
        let _waiting = interest.waiting();
        let (answer, verdict) = tokio::sync::oneshot::channel();
        let done = Box::new(move |_request, read_only| {
            // An asker that went away needs no answer.
            let _ = answer.send(read_only);
        });
        self.readers()?
            .classify(request.clone(), interest, done)
            .map_err(|full| Refusal::Overloaded(full.to_string()))?;
        by(deadline, verdict).await
    }

    fn readers(&self) -> Result<&Readers, Refusal> {
        let missing = || Refusal::NotReady("the database does not exist yet".to_owned());
        self.cluster.watches.readers.get().ok_or_else(missing)
    }
}

impl ReadRequest {
    /// What travels with the call.
    fn terms(&self) -> ReadTerms {
        ReadTerms {
            level: self.level,
            index_min: self.index_min,
        }
    }
}

impl ReadTerms {
    /// The read that a node has handed on; its caller was asked for already.
    fn read(self, request: Request, timeout: Duration) -> ReadRequest {
        ReadRequest {
            index_min: self.index_min,
            ..ReadRequest::new(request, self.level, timeout)
        }
    }
}

impl From<ReadRequest> for WriteRequest {
    /// The level travels with the call.
    fn from(read: ReadRequest) -> Self {
        Self {
            request: read.request,
            timeout: read.timeout,
            caller: read.caller,
            key: read.key,
        }
    }
}

/// What a reader answers by the deadline.
async fn by<T>(deadline: Instant, answer: tokio::sync::oneshot::Receiver<T>) -> Result<T, Refusal> {
    match tokio::time::timeout_at(deadline.into(), answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(Refusal::OutOfService("the readers have stopped".to_owned())),
        Err(_) => Err(Refusal::TimedOut(
            "the query was ended; allow it more time with the parameter `timeout`".to_owned(),
        )),
    }
}

/// How many damaged pages one query waits for.
const MENDINGS_MAX: usize = 16;
