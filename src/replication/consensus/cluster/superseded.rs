//! Looks for a cluster that a recovery has made from this node's, at the addresses of its members.
//!
//! Nodes that were given up for lost can return together, and would have a quorum. The successor
//! says so in the handshake. A node that hears it records that in its order, and takes no further
//! part in any Raft group, so it also costs the others its vote.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::consensus::Consensus;
use wallaby_runtime::error::Error;
use wallaby_runtime::start::{self, Decision, Peers, Reason, Start, Successor};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::data_dir::member_list::MemberList;
use wallaby_store::data_dir::order::{Order, Superseded};
use wallaby_transport::{Endpoint, TransportError};
use wallaby_wal::ClusterId;

/// Gathers the facts about a successor, and acts on the decision.
pub struct Lookout {
    dir: PathBuf,
    endpoint: Endpoint,
    start: Arc<Start>,
    cluster: ClusterId,
}

impl Lookout {
    /// For the node of `cluster` whose data is in `dir`.
    #[must_use]
    pub fn new(dir: &Path, endpoint: &Endpoint, start: &Arc<Start>, cluster: ClusterId) -> Self {
        Self {
            dir: dir.to_owned(),
            endpoint: endpoint.clone(),
            start: Arc::clone(start),
            cluster,
        }
    }

    /// Reads the order of the member `raft_id`, and tries to reach the others, before Raft starts.
    ///
    /// # Errors
    ///
    /// The order cannot be read.
    pub async fn before_serving(&self, raft_id: u64) -> Result<(), Error> {
        let dir = self.dir.clone();
        let (order, members) = blocking(move || (Order::load(&dir), MemberList::load(&dir))).await;
        let record = order?.superseded.filter(|it| it.own == self.cluster.0);
        if let Some(record) = record {
            self.adopt(record);
        }
        let others = members.addrs.into_iter().filter(|(id, _)| *id != raft_id);
        self.greet(others.map(|(_, addr)| addr).collect()).await;
        Ok(())
    }

    /// Keeps trying the members to which there is no connection. Never returns.
    pub(crate) async fn watch(self, consensus: Arc<Consensus>) {
        loop {
            Timer::Health.wait().await;
            let mut members = consensus.known_members();
            members.retain(|member| {
                member.raft_id != consensus.raft_id() && consensus.peer(member).remote().is_none()
            });
            self.greet(members.into_iter().map(|it| it.raft_addr).collect())
                .await;
        }
    }

    /// Lets the node serve again in spite of `successor`, also if it has not met that yet.
    ///
    /// # Errors
    ///
    /// The order cannot be saved.
    pub async fn resume(&self, successor: Successor) -> Result<(), Error> {
        tracing::warn!(at = successor.addr, "resuming in spite of a recovery");
        self.save(successor, true).await
    }

    async fn greet(&self, addrs: Vec<String>) {
        let greetings = addrs.into_iter().map(|addr| async move {
            let peer = self.endpoint.peer(&addr, None);
            if let Ok(Err(TransportError::Rejected {
                cluster: Some(ClusterId(cluster)),
                is_replaced: true,
                ..
            })) = tokio::time::timeout(GREETING_TIMEOUT, peer.connect()).await
            {
                let met = Peers::Successor(Successor { cluster, addr });
                self.start.observe(|facts| facts.peers = met);
                self.endpoint.set_suspended(self.start.is_refused());
            }
        });
        join_all(greetings).await;
        // The node has stopped already, and the next round repeats a failed write.
        if let Decision::Refuse(Reason::Superseded(successor)) = self.start.decision()
            && !matches!(self.start.facts().order, start::Order::Stop(_))
            && let Err(error) = self.save(successor, false).await
        {
            tracing::warn!(%error, "cannot record that a recovery has replaced the cluster");
        }
    }

    async fn save(&self, successor: Successor, is_resumed: bool) -> Result<(), Error> {
        let record = Superseded {
            own: self.cluster.0,
            successor,
            is_resumed,
        };
        let (dir, saved) = (self.dir.clone(), Some(record.clone()));
        blocking(move || Order::update(&dir, |order| order.superseded = saved)).await?;
        self.adopt(record);
        Ok(())
    }

    fn adopt(&self, record: Superseded) {
        let order = if record.is_resumed {
            start::Order::Resume(record.successor.cluster)
        } else {
            start::Order::Stop(record.successor)
        };
        self.start.observe(|facts| facts.order = order);
        self.endpoint.set_suspended(self.start.is_refused());
    }
}

/// What a member that is down adds to a start.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
