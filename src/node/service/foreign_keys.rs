//! Turns foreign key enforcement back on when the cluster has been restarted with `-fk`.
//!
//! `PRAGMA foreign_keys=OFF` lasts as long as any voter that was running at the time still runs. A
//! failover in the middle of a schema migration therefore does not enable cascading deletes, while
//! a full or rolling restart does restore the flag.
//!
//! The peer request `FOREIGN_KEYS` has no body. Its response is a boolean: whether the pragma was
//! set since the peer started.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::node::Inner;
use crate::api::checks::{Check, Problem};
use crate::api::{LeaderError, RequestError};
use crate::peers::wire::{self, kind};
use sql::{Request, RequestKind, Statement};
use transport::Priority;

/// Maintains the health check, and restores the flag on a cluster that receives no writes.
pub(super) async fn monitor(inner: Arc<Inner>) {
    if !inner.cluster.options.foreign_keys {
        return;
    }
    loop {
        // A failure leaves the warning in place, and the next round retries.
        let _ = inner.restore_foreign_keys().await;
        let problem = inner.reply_cache.foreign_keys().contradicts_flag().then(|| {
            Problem::warning(
                "Foreign keys are not enforced despite -fk: a client ran PRAGMA foreign_keys=OFF.",
                "Send PRAGMA foreign_keys=ON to /db/execute, or restart all voters with -fk. Then \
                 run PRAGMA foreign_key_check.",
            )
        });
        inner
            .cluster
            .health
            .reported
            .set(Check::ForeignKeys, problem);
        tokio::time::sleep(INTERVAL).await;
    }
}

impl Inner {
    /// Restores `-fk` if that is due. The leader calls this before each write, so that the first
    /// write after a restart is already checked.
    pub(super) async fn restore_foreign_keys(&self) -> Result<(), LeaderError> {
        if !self.reply_cache.foreign_keys().is_stale() || self.cluster.leading().is_none() {
            return Ok(());
        }
        // Boxed, to keep the future of every write small.
        Box::pin(self.enable_if_all_restarted()).await
    }

    async fn enable_if_all_restarted(&self) -> Result<(), LeaderError> {
        // A client may set the pragma again while the peers are being asked.
        if !self.have_voters_restarted().await || !self.reply_cache.foreign_keys().is_stale() {
            return Ok(());
        }
        let request = Request {
            statements: vec![Statement {
                sql: "PRAGMA foreign_keys=ON".to_owned(),
                parameters: Vec::new(),
            }],
            transaction: false,
            kind: RequestKind::Execute,
            statement_timeout: None,
            qualify_columns: false,
        };
        let written = self.writes.write(request.into(), None, WRITE_TIMEOUT).await;
        // Regardless of the pragma's outcome, the client's own write has not started.
        written.map(drop).map_err(|error| match error {
            LeaderError::NotLeader => error,
            LeaderError::Rejected(_) => {
                RequestError::NotCommitted("enabling foreign keys (-fk) failed".to_owned()).into()
            }
        })
    }

    /// Whether a majority of the voters responds, and none of those predates the setting.
    async fn have_voters_restarted(&self) -> bool {
        let cluster = &self.cluster;
        let mut requests = JoinSet::new();
        for member in cluster.known_members() {
            if member.voter && member.raft_id != cluster.membership.raft_id() {
                let peer = cluster
                    .endpoint
                    .peer(&member.raft_addr, Some(member.raft_id));
                requests.spawn(async move {
                    peer.request(
                        kind::FOREIGN_KEYS,
                        Priority::Control,
                        Bytes::new(),
                        PEER_TIMEOUT,
                    )
                    .await
                });
            }
        }
        let (voters, mut restarted) = (requests.len() + 1, 1);
        while let Some(response) = requests.join_next().await {
            match response {
                Ok(Ok(body)) if wire::decode(&body) == Ok(true) => return false,
                Ok(Ok(_)) => restarted += 1,
                _ => {}
            }
        }
        2 * restarted > voters
    }
}

const INTERVAL: Duration = Duration::from_millis(250);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
