//! Accepts uploads, and has the leader load them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;

use super::node::Node;
use super::routing::{NoLeaderPolicy, RequestKey};
use crate::api::auth::Credentials;
use crate::api::blocking::blocking;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::{LoadOptions, RequestError, SqlResponse};
use crate::parts::router::Route;
use crate::peers::forward::{ForwardedRequest, Operation};
use crate::store::disk_space::reserve;
use crate::store::scratch::free_bytes;
use crate::store::upload::{Content, Upload};
use crate::store::write::served;
use sql::Reply;
use transport::BoxFuture;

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
        Upload::begin(&self.replica()?.cluster.options).await
    }

    /// The disk space, in bytes, that all uploads together may use now. This is slightly less than
    /// the limit of a single upload, so that some space remains for the next client.
    ///
    /// # Errors
    ///
    /// `Busy` if free space cannot be determined, and `NotReady` or `OutOfService` if the node is
    /// not serving.
    pub async fn upload_capacity(&self) -> Result<usize, RequestError> {
        let options = &self.replica()?.cluster.options;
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
                let replica = self.replica()?;
                return Ok(served(
                    Reply::default(),
                    None,
                    &replica.cluster.options.http_adv_addr,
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
            self.route_to_leader(deadline, policy, key, |replica, route, _| async move {
                match route {
                    Route::Local => {
                        replica
                            .loads
                            .load_as_leader(upload, options, key.known(), timeout)
                            .await
                    }
                    Route::Remote { node, addr } => {
                        let (bytes, key) = (
                            upload.bytes(),
                            Some(key.get_or_generate(&replica.router.keys)),
                        );
                        let work = Operation::Load {
                            bytes,
                            options: options.clone(),
                            key,
                        };
                        let request = ForwardedRequest::new(work, timeout, caller.clone());
                        let served = replica
                            .loads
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
        let replica = self.replica()?;
        if replica.cluster.leading().is_none() {
            return Err(SingleNodeError::NotLeader);
        }
        let metrics = replica.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes().count();
        if members > 1 {
            return Err(SingleNodeError::NotSingleNode);
        }
        Ok(())
    }
}
