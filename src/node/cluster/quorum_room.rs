//! Whether a quorum has room for a transaction. The leader finds out before it proposes one: a
//! node takes on nothing that it could not apply, and what is proposed cannot be taken back.
//!
//! It goes by what the voters said of their room last, less what was proposed since. That may be
//! old, and is no reason to refuse anything: then, and for a large transaction of whose voters too
//! little is known, they are asked again. Who does not answer is nobody that has room, but without
//! one that said so the transaction is proposed, and waits for its quorum as ever.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::runtime::Handle;

use super::Cluster;
use crate::store::need::Need;

/// Asks the voters on behalf of the owner thread.
pub(crate) struct QuorumRoom {
    pub(crate) runtime: Handle,
    pub(crate) node: Arc<OnceLock<Weak<Cluster>>>,
}

impl QuorumRoom {
    /// Why a transaction must not be proposed. Blocks while voters are asked.
    pub(crate) fn refusal(&self, need: Need) -> Option<String> {
        let cluster = self.node.get().and_then(Weak::upgrade)?;
        // Nobody is short of so little without having said so, and a closer look would cost more
        // than a small write does.
        let is_small = need.log <= LARGE_BYTES;
        if is_small && cluster.room.shortage().is_none() && cluster.progress.have_room() {
            cluster.progress.spend(need);
            return None;
        }
        let voters = Voters::known(&cluster, need);
        if !voters.has_quorum() && (voters.is_short() || !is_small) {
            let (done, asked) = mpsc::channel();
            let asking = Arc::clone(&cluster);
            self.runtime.spawn(async move {
                asking.ask_all_stands(ANSWER_TIME_MAX).await;
                // The owner thread waits for it.
                let _ = done.send(());
            });
            // An error: the runtime has ended, and with it Raft.
            let _ = asked.recv();
            let voters = Voters::known(&cluster, need);
            if voters.is_short() {
                return Some(voters.explain(&cluster, need));
            }
        }
        cluster.progress.spend(need);
        None
    }
}

/// Who has room for something, as far as that is known.
struct Voters {
    /// More than one while the members change: each needs its own quorum.
    sets: Vec<BTreeSet<u64>>,
    able: BTreeSet<u64>,
    unable: BTreeSet<u64>,
    /// This node.
    leader: u64,
}

impl Voters {
    fn known(cluster: &Cluster, need: Need) -> Self {
        let leader = cluster.membership.raft_id();
        let metrics = cluster.raft.metrics();
        let config = Arc::clone(&metrics.borrow_watched().membership_config);
        let config = config.membership();
        let mut voters = Self {
            sets: config.get_joint_config().clone(),
            able: BTreeSet::new(),
            unable: BTreeSet::new(),
            leader,
        };
        for id in config.voter_ids() {
            let offered = if id == leader {
                Some(cluster.offered())
            } else {
                cluster.progress.offered(id)
            };
            match offered.map(|left| left.holds(need)) {
                Some(true) => voters.able.insert(id),
                Some(false) => voters.unable.insert(id),
                None => false,
            };
        }
        voters
    }

    /// Whether there is room on most nodes, and on this one, without which nothing is proposed.
    fn has_quorum(&self) -> bool {
        let is_most = |set: &BTreeSet<u64>| 2 * set.intersection(&self.able).count() > set.len();
        self.able.contains(&self.leader) && self.sets.iter().all(is_most)
    }

    /// Whether somebody is missing for that who has no room.
    fn is_short(&self) -> bool {
        !self.unable.is_empty() && !self.has_quorum()
    }

    fn explain(&self, cluster: &Cluster, need: Need) -> String {
        let mut names: Vec<String> = self.unable.iter().map(|id| cluster.name_of(*id)).collect();
        names.sort_unstable();
        let why = format!(
            "no space for this transaction: it may take {} MiB on the disk of each node, and \
             there is less on {}, which is needed for a majority. Nothing was changed; free some \
             there, or write less at a time",
            need.all().div_ceil(1 << 20),
            names.join(" and ")
        );
        tracing::warn!("{why}");
        why
    }
}

/// Below that, nodes of which nothing is known are taken to have room: they normally do.
const LARGE_BYTES: u64 = 4 << 20;
/// Other writes wait meanwhile.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_says_that_it_has_no_room_is_a_reason_to_refuse() {
        let judged = |able: &[u64], unable: &[u64]| {
            let of = |ids: &[u64]| ids.iter().copied().collect();
            let voters = Voters {
                sets: vec![of(&[1, 2, 3])],
                able: of(able),
                unable: of(unable),
                leader: 1,
            };
            (voters.has_quorum(), voters.is_short())
        };
        assert_eq!(judged(&[1], &[]), (false, false));
        assert_eq!(judged(&[1, 2], &[3]), (true, false));
        assert_eq!(judged(&[1], &[3]), (false, true));
        assert_eq!(judged(&[2, 3], &[1]), (false, true));
    }
}
