//! Checks that a quorum has the disk space for a transaction before the leader proposes it.
//!
//! A node rejects entries that it lacks the space to apply, and a proposal cannot be withdrawn.
//!
//! The check uses each voter's last reported space, minus what has been proposed since. That
//! estimate may be out of date, so the voters are polled again before a transaction is rejected,
//! and also before a large transaction if too few voters have reported. A voter that does not reply
//! does not count as having space. However, a transaction is rejected only if a voter has reported
//! low space; otherwise it is proposed and waits for a quorum as usual.
//!
//! The commit gate also asks here which delta version the members read; see `delta_version.rs`.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::runtime::Handle;

use super::Cluster;
use crate::store::gate::Admission;
use crate::store::reservation::Reservation;

/// A transaction was rejected because too few voters have the disk space to apply it.
#[derive(Debug, thiserror::Error)]
#[error(
    "no space for this transaction: it needs up to {required_mib} MiB of disk space on each node, \
     and a quorum cannot be reached because less is free on {}. Nothing was changed; free disk \
     space there, or use smaller transactions",
    nodes.join(" and ")
)]
pub(crate) struct QuorumSpaceError {
    required_mib: u64,
    /// The names of the voters that lack the space, sorted.
    nodes: Vec<String>,
}

/// Checks the voters' disk space on behalf of the writer thread.
pub(crate) struct QuorumSpace {
    pub(crate) runtime: Handle,
    pub(crate) node: Arc<OnceLock<Weak<Cluster>>>,
}

impl Admission for QuorumSpace {
    fn reserve(&self, required: Reservation) -> Result<(), pages::SpaceError> {
        Ok(self.deduct(required)?)
    }

    fn all_read(&self, delta_version: u32) -> bool {
        let cluster = self.node.get().and_then(Weak::upgrade);
        cluster.is_some_and(|cluster| cluster.all_members_read(delta_version))
    }
}

impl QuorumSpace {
    /// Deducts the space for a transaction from the voters' estimates, or rejects the transaction.
    /// Blocks while voters are polled.
    fn deduct(&self, required: Reservation) -> Result<(), QuorumSpaceError> {
        let Some(cluster) = self.node.get().and_then(Weak::upgrade) else {
            return Ok(());
        };
        // Fast path: a node without room for a small write would have reported low space, and the
        // full check would cost more than the write.
        let is_small = required.log <= LARGE_BYTES;
        if is_small
            && cluster.disk_space.low_space_warning().is_none()
            && cluster.progress.all_have_disk_space()
        {
            cluster.progress.spend(required);
            return Ok(());
        }
        cluster.disk_space.measure();
        let voters = Voters::known(&cluster, required);
        if !voters.has_quorum() && (voters.is_short() || !is_small) {
            let (done, polled) = mpsc::channel();
            let asking = Arc::clone(&cluster);
            self.runtime.spawn(async move {
                asking.poll_all_progress(POLL_TIMEOUT).await;
                // The send cannot fail, because the writer thread is waiting for it.
                let _ = done.send(());
            });
            // An error means that the runtime, and with it Raft, has stopped.
            let _ = polled.recv();
            let voters = Voters::known(&cluster, required);
            if voters.is_short() {
                return Err(voters.rejection(&cluster, required));
            }
        }
        cluster.progress.spend(required);
        Ok(())
    }
}

/// The voters that are known to have, or to lack, the space for a transaction.
struct Voters {
    /// The voter sets. A joint configuration has several, and each needs its own majority.
    sets: Vec<BTreeSet<u64>>,
    with_space: BTreeSet<u64>,
    without_space: BTreeSet<u64>,
    /// This node.
    leader: u64,
}

impl Voters {
    fn known(cluster: &Cluster, required: Reservation) -> Self {
        let leader = cluster.membership.raft_id();
        let metrics = cluster.raft.metrics();
        let config = Arc::clone(&metrics.borrow_watched().membership_config);
        let config = config.membership();
        let mut voters = Self {
            sets: config.get_joint_config().clone(),
            with_space: BTreeSet::new(),
            without_space: BTreeSet::new(),
            leader,
        };
        for id in config.voter_ids() {
            let offered = if id == leader {
                Some(cluster.offered())
            } else {
                cluster.progress.offered(id)
            };
            match offered.map(|left| left.holds(required)) {
                Some(true) => voters.with_space.insert(id),
                Some(false) => voters.without_space.insert(id),
                None => false,
            };
        }
        voters
    }

    /// Returns whether the leader and a majority of each voter set have the space.
    fn has_quorum(&self) -> bool {
        let is_majority =
            |set: &BTreeSet<u64>| 2 * set.intersection(&self.with_space).count() > set.len();
        self.with_space.contains(&self.leader) && self.sets.iter().all(is_majority)
    }

    /// Returns whether no quorum is known to have the space and some voter is known to lack it.
    fn is_short(&self) -> bool {
        !self.without_space.is_empty() && !self.has_quorum()
    }

    fn rejection(&self, cluster: &Cluster, required: Reservation) -> QuorumSpaceError {
        let mut names: Vec<String> = self
            .without_space
            .iter()
            .map(|id| cluster.name_of(*id))
            .collect();
        names.sort_unstable();
        let error = QuorumSpaceError {
            required_mib: required.all().div_ceil(1 << 20),
            nodes: names,
        };
        tracing::warn!("{error}");
        error
    }
}

/// Up to this transaction size, a voter without a report is assumed to have enough space.
const LARGE_BYTES: u64 = 4 << 20;
/// Short, because other writes are blocked during the poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_only_on_reported_low_space() {
        let check = |with_space: &[u64], without_space: &[u64]| {
            let of = |ids: &[u64]| ids.iter().copied().collect();
            let voters = Voters {
                sets: vec![of(&[1, 2, 3])],
                with_space: of(with_space),
                without_space: of(without_space),
                leader: 1,
            };
            (voters.has_quorum(), voters.is_short())
        };
        assert_eq!(check(&[1], &[]), (false, false));
        assert_eq!(check(&[1, 2], &[3]), (true, false));
        assert_eq!(check(&[1], &[3]), (false, true));
        assert_eq!(check(&[2, 3], &[1]), (false, true));
    }
}
