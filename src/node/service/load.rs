//! Bulk loads: a SQLite file or a SQL script, uploaded to any node.
//!
//! The receiving node stores the upload in a file. A follower forwards the file to the leader on a
//! dedicated stream, and the leader also stores it completely before inspecting it. A SQLite file
//! is validated in isolation. Valid data goes through the write connection as one transaction,
//! which is replicated in chunks like any large transaction.
//!
//! | Point of failure | Outcome |
//! |---|---|
//! | during forwarding | no effect; the load is retried until the timeout |
//! | during validation | no effect on any node |
//! | later | as for any write: committed, not committed, or unknown |

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::OwnedSemaphorePermit;

use super::node::{Inner, Node};
use super::peer_error::PeerError;
use super::preparation::Preparation;
use super::routing::{NoLeaderPolicy, RequestKey, Route};
use crate::api::LeaderError;
use crate::api::auth::{Credentials, Permission};
use crate::api::blocking::blocking;
use crate::api::call::open;
use crate::api::client;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::{LoadOptions, RequestError, SqlResponse};
use crate::peers::forward::{
    ForwardedReply, ForwardedRequest, LoadStream, Operation, OperationResult,
};
use crate::peers::wire;
use crate::store::disk_space::reserve;
use crate::store::reply_cache::CacheLookup;
use crate::store::scratch::free_bytes;
use crate::store::upload::{Content, Upload, failed};
use crate::store::write::served;
use crate::store::writer_thread::LoadKind;
use raft::LeaderId;
use sql::{Program, Reply, RequestKind, StatementResult, Value};
use transport::BoxFuture;
use transport::{FrameReader, FrameWriter, TransportError};
use wal::Settings;

/// Why a node is not the leader of a single-node cluster. rqlite defines the messages of the first
/// two variants.
#[derive(Debug, thiserror::Error)]
pub enum SingleNodeError {
    /// The node is not the leader.
    #[error("not leader")]
    NotLeader,
    /// The cluster has other members.
    #[error("not single-node")]
    NotSingleNode,
    /// The node is not serving.
    #[error(transparent)]
    Unavailable(#[from] RequestError),
}

impl Node {
    /// Starts an upload for [`Self::load`].
    ///
    /// # Errors
    ///
    /// `Busy` if disk space is insufficient, `Failed` if the file cannot be created, and `NotReady`
    /// or `OutOfService` if the node is not serving.
    pub async fn upload(&self) -> Result<Upload, RequestError> {
        Upload::begin(&self.inner()?.cluster.options).await
    }

    /// The disk space, in bytes, that all uploads together may use now. This is slightly less than
    /// the limit of a single upload, so that some space remains for the next client.
    ///
    /// # Errors
    ///
    /// `Busy` if free space cannot be determined, and `NotReady` or `OutOfService` if the node is
    /// not serving.
    pub async fn upload_capacity(&self) -> Result<usize, RequestError> {
        let options = &self.inner()?.cluster.options;
        let (dir, reserve) = (options.data_dir.clone(), reserve(options));
        blocking(move || {
            let free = free_bytes(&dir)?;
            let available = free.saturating_sub(reserve + reserve / 4);
            Ok(usize::try_from(available).unwrap_or(usize::MAX))
        })
        .await
    }
}

impl Node {
    /// Loads a completed upload. See [`Upload::load_time_max`] for a suitable `timeout`.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. The data was not loaded unless the error is `Unknown`.
    pub fn load(
        &self,
        upload: Upload,
        options: LoadOptions,
        key: Option<IdempotencyKey>,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<SqlResponse, RequestError>> {
        Box::pin(async move {
            if upload.content()? == Content::Empty {
                if options.replace == Some(true) || !options.tables.is_empty() {
                    return Err(RequestError::InvalidInput(
                        "the request body is empty".to_owned(),
                    ));
                }
                let inner = self.inner()?;
                return Ok(served(
                    Reply::default(),
                    None,
                    &inner.cluster.options.http_adv_addr,
                ));
            }
            let upload = &Arc::new(upload);
            let (caller, options) = (&caller, &options);
            let deadline = Instant::now() + timeout;
            let policy = if key.is_some() {
                NoLeaderPolicy::Wait
            } else {
                NoLeaderPolicy::Reject
            };
            let key = &RequestKey::new(key);
            self.route_to_leader(deadline, policy, key, |inner, route, _| async move {
                match route {
                    Route::Local => {
                        inner
                            .load_as_leader(upload, options, key.known(), timeout)
                            .await
                    }
                    Route::Remote { node, addr } => {
                        let (bytes, key) = (upload.bytes(), Some(key.get_or_generate(&inner.keys)));
                        let work = Operation::Load {
                            bytes,
                            options: options.clone(),
                            key,
                        };
                        let request = ForwardedRequest::new(work, timeout, caller.clone());
                        let served = inner
                            .send_load(node, &addr, upload, &request)
                            .await?
                            .into_sql_response()?;
                        Ok(SqlResponse {
                            served_by: addr,
                            ..served
                        })
                    }
                }
            })
            .await
        })
    }

    /// Checks that this node is the leader and the only member of its cluster.
    ///
    /// # Errors
    ///
    /// See [`SingleNodeError`].
    pub fn check_single_node_leader(&self) -> Result<(), SingleNodeError> {
        let inner = self.inner()?;
        if inner.cluster.leading().is_none() {
            return Err(SingleNodeError::NotLeader);
        }
        let metrics = inner.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes().count();
        if members > 1 {
            return Err(SingleNodeError::NotSingleNode);
        }
        Ok(())
    }
}

impl Inner {
    /// Performs a load on the leader.
    async fn load_as_leader(
        self: &Arc<Self>,
        upload: &Arc<Upload>,
        options: &LoadOptions,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<SqlResponse, LeaderError> {
        let permit = self.acquire_load_permit(key)?;
        self.load_with_permit(permit, upload, options, None, key, timeout)
            .await
    }

    /// Acquires the permit that allows one load at a time. Also returns the current leader id; the
    /// load commits under that id or not at all.
    pub(super) fn acquire_load_permit(
        &self,
        key: Option<IdempotencyKey>,
    ) -> Result<(LeaderId, OwnedSemaphorePermit), LeaderError> {
        let Some(leader) = self.cluster.leading() else {
            return Err(LeaderError::NotLeader);
        };
        if let Some(CacheLookup::Rejected(error)) = key.map(|key| self.reply_cache.lookup(key)) {
            return Err(LeaderError::Rejected(error));
        }
        let permit = Arc::clone(&self.loads).try_acquire_owned();
        let Ok(permit) = permit else {
            let reason = "another load is in progress; retry later".to_owned();
            return Err(LeaderError::Rejected(RequestError::Busy(reason)));
        };
        Ok((leader, permit))
    }

    /// Performs a load with the permit from [`Self::acquire_load_permit`].
    pub(super) async fn load_with_permit(
        self: &Arc<Self>,
        (leader, permit): (LeaderId, OwnedSemaphorePermit),
        upload: &Arc<Upload>,
        options: &LoadOptions,
        archived: Option<Settings>,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<SqlResponse, LeaderError> {
        // The archive recognizes a restore only if it is the first commit.
        if self.check_restored().is_ok() {
            self.settings_leader.apply_flags().await?;
        }
        let deadline = Instant::now() + timeout;
        let cancel_token = client::cancel_token();
        let _cancel_on_drop = cancel_token.drop_guard();
        let preparation = Preparation {
            upload: Arc::clone(upload),
            options: options.clone(),
            foreign_keys: self.settings.enforces_foreign_keys(),
            is_empty: self.is_empty(deadline).await,
            page_bytes: self.cluster.watches.db_stats.borrow().page_size,
            bytes_max: self.cluster.options.transaction_bytes_max,
            reserve_bytes: reserve(&self.cluster.options),
            extensions: self.cluster.options.extensions.clone(),
            time_max: timeout,
            cancel_token,
        };
        let prepared = blocking(move || preparation.run(permit));
        let prepared = tokio::time::timeout_at(deadline.into(), prepared).await;
        let late = |_| format!("the request did not finish within {timeout:?}");
        let (mut load, notices) = prepared
            .map_err(late)
            .map_err(RequestError::NotCommitted)??;
        load.archived = archived;
        let is_database = matches!(load.kind, LoadKind::Database { .. });
        let written = self
            .writes
            .write_alone(leader, load, key, timeout, deadline);
        let (mut reply, raft_index) = written.await?;
        if reply.error.is_none() {
            reply.add_notices(notices);
        }
        match reply.error {
            Some(reason) if is_database => {
                Err(LeaderError::Rejected(RequestError::Failed(reason.message)))
            }
            _ => Ok(served(
                reply,
                raft_index,
                &self.cluster.options.http_adv_addr,
            )),
        }
    }

    /// Forwards a load to the leader. The leader does not process the data until the stream is
    /// complete, so a failed transfer has no effect.
    async fn send_load(
        &self,
        node: u64,
        addr: &str,
        upload: &Arc<Upload>,
        forwarded: &ForwardedRequest,
    ) -> ForwardedReply {
        let peer = self.cluster.endpoint.peer(addr, Some(node));
        let opened = open(&peer, &LoadStream(forwarded.clone())).await;
        let Ok((writer, mut replies, _)) = opened else {
            return Err(LeaderError::NotLeader);
        };
        let is_sent = send(writer, upload).await.map_err(|error| {
            tracing::debug!(%error, "failed to forward a load to the leader");
        });
        let total_timeout = match is_sent {
            Ok(()) => forwarded.timeout() + upload.load_time_max() + REPLY_TIMEOUT,
            // The leader may have rejected the load early and sent the reason.
            Err(()) => REPLY_TIMEOUT,
        };
        let reply = tokio::time::timeout(total_timeout, replies.next()).await;
        let reply = match (reply, is_sent) {
            (Ok(Ok(Some(reply))), _) => reply,
            (_, Err(())) | (Ok(Err(TransportError::StreamRejected { .. })), _) => {
                return Err(LeaderError::NotLeader);
            }
            (Ok(Err(error)), Ok(())) => {
                let reason = format!("the leader did not reply: {error}");
                return Err(LeaderError::Rejected(RequestError::Unknown(reason)));
            }
            (_, Ok(())) => {
                let reason = "the leader did not reply".to_owned();
                return Err(LeaderError::Rejected(RequestError::Unknown(reason)));
            }
        };
        wire::decode(&reply)
            .unwrap_or_else(|error| Err(RequestError::Unknown(error.to_string()).into()))
    }

    /// Serves a forwarded load. The outer error means that the stream failed, so no reply is sent.
    pub(crate) async fn receive_load(
        self: Arc<Self>,
        mut forwarded: ForwardedRequest,
        frames: FrameReader,
    ) -> Result<ForwardedReply, PeerError> {
        let timeout = forwarded.timeout();
        let client = match self.admit(&mut forwarded).await {
            Ok(client) => client,
            Err(rejected) => return Ok(Err(rejected)),
        };
        let Operation::Load {
            bytes,
            options,
            key,
        } = forwarded.work
        else {
            return Err(PeerError::NotALoad);
        };
        if self.cluster.leading().is_none() {
            return Ok(Err(LeaderError::NotLeader));
        }
        let upload = match self.receive(frames, bytes).await? {
            Ok(upload) => Arc::new(upload),
            Err(error) => return Ok(Err(LeaderError::Rejected(error))),
        };
        let loading = self.load_as_leader(&upload, &options, key, timeout);
        let served = client.serve(&[Permission::Load], Box::pin(loading)).await;
        let served = served.unwrap_or_else(|it| Err(RequestError::Unknown(it.to_string()).into()));
        Ok(served.map(OperationResult::Sql))
    }

    /// Whether the database has no user-defined schema objects.
    async fn is_empty(&self, deadline: Instant) -> bool {
        let count = "SELECT count(*) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
        let counted = self
            .read(Program::of_sql(RequestKind::Query, [count]), deadline)
            .await;
        let result = counted.ok().and_then(|mut reply| reply.outcomes.pop());
        matches!(result.map(|outcome| outcome.result), Some(StatementResult::Rows(rows))
            if rows.values == [[Value::Integer(0)]])
    }

    async fn receive(
        &self,
        mut frames: FrameReader,
        bytes: u64,
    ) -> Result<Result<Upload, RequestError>, PeerError> {
        let mut upload = match Upload::begin(&self.cluster.options).await {
            Ok(upload) => upload,
            Err(error) => return Ok(Err(error)),
        };
        loop {
            let frame = tokio::time::timeout(STALL_TIMEOUT, frames.next()).await;
            let Some(frame) = frame.map_err(|_| PeerError::Stalled(STALL_TIMEOUT))?? else {
                break;
            };
            upload = match upload.push(&frame).await {
                Ok(upload) => upload,
                Err(error) => return Ok(Err(error)),
            };
        }
        let finished = upload.finish().await;
        if let Ok(upload) = &finished
            && upload.bytes() != bytes
        {
            let (actual, expected) = (upload.bytes(), bytes);
            return Err(PeerError::UploadLength { actual, expected });
        }
        Ok(finished)
    }
}

/// Sends the whole upload and finishes the stream.
async fn send(mut writer: FrameWriter, upload: &Arc<Upload>) -> Result<(), PeerError> {
    let mut sent = 0;
    while sent < upload.bytes() {
        let source = Arc::clone(upload);
        let run = blocking(move || source.run(sent).map_err(|error| failed(&error))).await;
        let run = Bytes::from(run.map_err(PeerError::UploadRead)?);
        if run.is_empty() {
            let (actual, expected) = (sent, upload.bytes());
            return Err(PeerError::UploadLength { actual, expected });
        }
        sent += run.len() as u64;
        let sending = tokio::time::timeout(STALL_TIMEOUT, writer.send(&[], &[run])).await;
        sending.map_err(|_| PeerError::Stalled(STALL_TIMEOUT))??;
    }
    writer.finish();
    Ok(())
}

/// A transfer that makes no progress for this long is aborted.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
