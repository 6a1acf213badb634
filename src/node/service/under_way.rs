//! What clients have under way on all nodes, and ending it from any of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::running::{Inner, Node};
use crate::api::caller::{Credentials, Permission};
use crate::api::under_way::{Asked, CallReport, CallsUnderWay};
use crate::peers::wire::{self, kind};
use transport::Priority;

/// What one node asks another about its clients' calls; the answer is a list of [`CallReport`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CallsAsked {
    /// On whose behalf. Without the permission he sees his own only.
    caller: Option<Credentials>,
    /// The calls of this name are to end, and are the answer.
    end: Option<String>,
}

impl Node {
    /// The calls of clients that this node serves.
    #[must_use]
    pub fn under_way(&self) -> &CallsUnderWay {
        &self.shell.under_way
    }

    /// The calls under way on all nodes that answer in time, the oldest first. `end`: those of this
    /// name only, which are ended. A caller sees and ends his own or, with the permission, all.
    pub async fn calls_under_way(
        &self,
        end: Option<String>,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> Vec<CallReport> {
        let Ok(inner) = self.inner() else {
            return Vec::new();
        };
        let asked = CallsAsked { caller, end };
        let body = Bytes::from(wire::encode(&asked));
        let own_id = inner.cluster.membership.raft_id();
        let mut others = tokio::task::JoinSet::new();
        for member in inner.cluster.known_members() {
            if member.raft_id == own_id {
                continue;
            }
            let peer = inner
                .cluster
                .endpoint
                .peer(&member.raft_addr, Some(member.raft_id));
            let body = body.clone();
            others.spawn(async move {
                let reply = peer
                    .request(kind::CALLS, Priority::Control, body, timeout)
                    .await;
                // One that is down has no clients, and an older one does not know the question.
                let reply = reply.ok().filter(|reply| !reply.is_empty())?;
                wire::decode::<Vec<CallReport>>(&reply).ok()
            });
        }
        let mut calls = inner.report_calls(asked).await;
        while let Some(answered) = others.join_next().await {
            calls.extend(answered.ok().flatten().into_iter().flatten());
        }
        calls.sort_by_key(|call| std::cmp::Reverse(call.age_ms));
        calls
    }
}

impl Inner {
    /// This node's own calls, as far as the caller may see them.
    pub(crate) async fn report_calls(self: &Arc<Self>, asked: CallsAsked) -> Vec<CallReport> {
        let CallsAsked { caller, end } = asked;
        let permissions = &[Permission::Statements];
        let sees_all = self.doorkeeper.permits(caller.as_ref(), permissions).await;
        // Who is logged in with the same name and password is the same user.
        let is_own = |asked: &Asked| asked.caller.is_some() && asked.caller == caller;
        let name = &self.cluster.membership.member.name;
        let is_shown = |asked: &Asked| sees_all || is_own(asked);
        self.under_way.report(name, end.as_deref(), is_shown)
    }
}
