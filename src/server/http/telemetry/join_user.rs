//! The health check `join_user`: whether the cluster would admit this node again without its data.
//!
//! A member never presents its join user, so a changed password would otherwise go unnoticed until
//! the node is wiped. The node's own users file stands in for the leader's, since the check `flags`
//! compares the two.

use std::sync::Arc;

use crate::server::state::Server;
use wallaby_runtime::auth::{CredentialStore, Permission};
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::tasks::blocking::blocking;

/// Evaluates the check, which may take as long as a password hash.
pub(crate) async fn report(server: &Arc<Server>) {
    let Some(users) = server.options.users.clone() else {
        return;
    };
    let host = server.host.clone();
    let problem =
        blocking(move || problem(&*users, &host.config().database, host.users().trusts_peers))
            .await;
    server.database.monitor().report(Check::JoinUser, problem);
}

fn problem(
    users: &dyn CredentialStore,
    config: &DatabaseConfig,
    trusts_peers: bool,
) -> Option<Problem> {
    let caller = config.join_as.as_ref();
    let joins = caller.is_some() || !config.join.is_empty() || config.discovery.is_some();
    let needs_join = joins && !trusts_peers;
    if !needs_join && !config.joins_by_url {
        return None;
    }
    let verified = caller.filter(|caller| users.verify(caller));
    let permits = |permission| users.permits(verified, &[permission]);
    let may_join =
        permits(Permission::Join) || (config.replica && permits(Permission::JoinReadOnly));
    let missing = if needs_join && !may_join {
        "join"
    } else if config.joins_by_url && !permits(Permission::Status) {
        "status"
    } else {
        return None;
    };
    let reason = match caller.map(|caller| &caller.username) {
        None => "it has no --join-as".to_owned(),
        Some(user) if verified.is_some() => format!("user {user:?} lacks the permission {missing}"),
        Some(user) => format!("user {user:?} is unknown or has another password"),
    };
    Some(Problem::warning(
        format!("The node could not join again without its data, because {reason}."),
        format!(
            "Restart it with --join-as and the current password of a user who has the permission \
             {missing}. With a cluster key, and Raft addresses in --join, it needs no such user."
        ),
    ))
}
