//! Creates the empty database of a new group.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver as _;

use crate::restore::Restore;
use wallaby_consensus::Consensus;
use wallaby_pages::{AutoVacuum, genesis_page};
use wallaby_raft_log::{LeaderId, ProposalResponder};
use wallaby_runtime::config::{DatabaseConfig, MembershipPolicy};
use wallaby_runtime::environment::Environment;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::commit::gate::Origin;
use wallaby_store::open::Store;
use wallaby_wal::{
    Chunk, ClusterVersion, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, PageCount, PageHash,
    PageNumber, Settings,
};

/// Proposes the first delta of a group.
pub(crate) struct Genesis {
    consensus: Arc<Consensus>,
    options: Arc<DatabaseConfig>,
    applied_state: Arc<AppliedStateTracker>,
}

impl Genesis {
    pub(crate) fn new(env: &Environment, store: &Store, consensus: &Arc<Consensus>) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            options: Arc::clone(&env.options),
            applied_state: Arc::clone(&store.applied_state),
        })
    }

    /// Proposes the genesis entry, which creates the empty database, whenever this node leads a
    /// cluster without one. The fence rejects all but the first such entry.
    pub(crate) async fn create_database(self: Arc<Self>, restore: Arc<Restore>, origin: Origin) {
        let mut reached = self.applied_state.watch();
        let mut metrics = self.consensus.raft().metrics();
        if reached.borrow_and_update().data.is_some() {
            return;
        }
        while reached.borrow_and_update().data.is_none() {
            if let Some(leader) = self.ready_to_create() {
                self.propose_genesis(&restore, origin, leader).await;
            }
            tokio::select! {
                changed = reached.changed() => if changed.is_err() { return },
                changed = metrics.changed() => if changed.is_err() { return },
            }
        }
        tracing::info!(
            index = self.applied_state.positions().index(),
            "the database exists"
        );
    }

    /// The leader id under which the genesis entry may be proposed, once this term's first entry is
    /// applied.
    fn ready_to_create(&self) -> Option<LeaderId> {
        let metrics = self.consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.vote.leader_id;
        let applied = self.applied_state.positions().applied?;
        let caught_up = (applied.term, applied.node) == (leader.term, leader.node_id);
        (metrics.state.is_leader() && metrics.vote.committed && caught_up).then_some(leader)
    }

    async fn propose_genesis(&self, restore: &Restore, origin: Origin, leader: LeaderId) {
        let defines_cluster = self.options.membership == MembershipPolicy::SelfManaged;
        let awaits_restore = defines_cluster && restore.is_restore_requested().await;
        let mut settings = Settings::genesis(origin.cluster, awaits_restore);
        if defines_cluster {
            settings.cluster_version = Some(match self.consensus.outdated_member() {
                Some(_) => ClusterVersion::OLDEST,
                None => ClusterVersion::CURRENT,
            });
            settings.identity = Some(origin.cluster);
        }
        let page_size = self.options.page_size;
        let image = genesis_page(page_size, AutoVacuum::None);
        let hash = DatabaseHash::default().with(PageHash::of(PageNumber::FIRST, &image));
        let header = DeltaHeader {
            cluster: origin.cluster,
            origin: origin.node,
            epoch: origin.epoch,
            // In-flight proposals are numbered from 1, so this entry never matches one.
            sequence: 0,
            base: None,
            page_size,
            page_count: PageCount(1),
            hash_before: DatabaseHash::default(),
            hash_after: hash,
            chunk: Chunk::WHOLE,
            time: self.applied_state.clock.now(),
        };
        let mut delta = DeltaWriter::new(header, Encoding::Raw);
        delta.set_metadata(&settings.to_metadata(&[]));
        delta.push(PageNumber::FIRST, &image);
        let (responder, outcome) = ProposalResponder::channel();
        let proposal = self.consensus.propose(leader, delta.finish(), responder);
        if proposal.await.is_ok() {
            // The outcome is irrelevant: the applied state shows whether the database exists.
            drop(outcome.await);
        }
    }
}
