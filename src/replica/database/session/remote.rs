//! Has an operation of a session performed on the node that is responsible for it.

use std::sync::Arc;
use std::time::Duration;

use crate::forwarding::messages::{ForwardedRequest, Operation, OperationResult};
use crate::forwarding::router::Route;
use crate::forwarding::session::{SessionOperation, SessionReply};
use crate::replica::Replica;
use runtime::auth::Credentials;
use runtime::call::call;
use runtime::requests::LeaderError;

/// Performs `work` on the leader.
pub(super) async fn send(
    replica: Arc<Replica>,
    route: Route,
    work: SessionOperation,
    timeout: Duration,
    caller: Option<Credentials>,
) -> Result<SessionReply, LeaderError> {
    replica.restore.check_readable()?;
    if matches!(route, Route::Local) {
        return replica.transactions.serve_session(work, timeout).await;
    }
    let forwarded = ForwardedRequest::new(Operation::Session(Box::new(work)), timeout, caller);
    match replica.dispatch(route, forwarded).await? {
        OperationResult::Session(reply) => Ok(reply),
        other => Err(other.unexpected().into()),
    }
}

/// Performs `work` on the member with the Raft ID `node`. Returns `None` after any failure.
pub(super) async fn send_to_member(
    replica: &Replica,
    node: u64,
    work: SessionOperation,
    timeout: Duration,
    caller: Option<Credentials>,
) -> Option<SessionReply> {
    if node == replica.group.consensus.raft_id() {
        return replica.transactions.serve_session(work, timeout).await.ok();
    }
    let mut members = replica.group.consensus.known_members().into_iter();
    let member = members.find(|member| member.raft_id == node)?;
    let peer = replica.env.endpoint.peer(&member.raft_addr, Some(node));
    let forwarded = ForwardedRequest::new(Operation::Session(Box::new(work)), timeout, caller);
    let result = call(&peer, &forwarded, timeout).await.ok()?.ok()?;
    match result
        .attach(&replica.router.large_results, &peer, false)
        .await
    {
        Ok(OperationResult::Session(reply)) => Some(reply),
        _ => None,
    }
}
