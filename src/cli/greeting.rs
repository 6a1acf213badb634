//! The lines that end a node's startup log: that it is ready, where, and with what protection.

use std::time::Duration;

use wallaby_http::HttpOptions;
use wallaby_replica::Database;
use wallaby_runtime::status::MemberRole;

/// What a node says about itself once it serves requests.
pub(crate) struct Greeting {
    has_tls: bool,
    has_users: bool,
    has_backups: bool,
}

impl Greeting {
    pub(crate) fn new(http: &HttpOptions, has_backups: bool) -> Self {
        Self {
            has_tls: http.tls.is_some(),
            has_users: http.users.is_some(),
            has_backups,
        }
    }

    /// Waits until the node is a full member, and has a leader and its database.
    pub(crate) async fn log_when_ready(self, database: Database) {
        let own = loop {
            let mut members = database.group().members().into_iter();
            let status = database.monitor().status();
            let is_ready = status.ready && status.leader.is_some();
            match members.find(|member| member.raft_id == status.raft_id) {
                Some(own) if is_ready && own.role != MemberRole::Joining => break own,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let scheme = if self.has_tls { "https" } else { "http" };
        let url = format!("{scheme}://{}", own.http_addr);
        let state = |is_on, flag| {
            if is_on {
                "on".to_owned()
            } else {
                format!("off ({flag})")
            }
        };
        tracing::info!(target: "wallaby", "node {} is ready", own.name);
        tracing::info!(target: "wallaby", "API: {url}, console: {url}/console/");
        tracing::info!(
            target: "wallaby",
            "TLS: {}, users: {}, backups: {}",
            state(self.has_tls, "--http-cert"),
            state(self.has_users, "--auth"),
            state(self.has_backups, "--archive"),
        );
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);
