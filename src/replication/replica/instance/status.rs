//! Describes a replica for `/status`. Reads memory only.

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;

use crate::instance::Replica;
use wallaby_runtime::status::{MemberRole, NodeStatus};
use wallaby_sql::Readers;

impl Replica {
    pub(crate) fn fill(&self, status: &mut NodeStatus) {
        // Cloned, because holding the borrow blocks Raft.
        let metrics = self
            .group
            .consensus
            .raft()
            .metrics()
            .borrow_watched()
            .clone();
        let state = self.store.applied_state.state();
        let db_stats = *self.store.watches.db_stats.borrow();
        status.cluster_id = self
            .group
            .consensus
            .cluster_id()
            .map_or_else(String::new, |id| id.to_string());
        status.state = match metrics.state {
            // In rqlite, the state does not depend on whether the node votes.
            ServerState::Learner => "Follower".to_owned(),
            ServerState::Leader if !self.group.consensus.is_acting_leader() => {
                "Follower".to_owned()
            }
            state => format!("{state:?}"),
        };
        status.term = metrics.current_term;
        status.last_log_index = metrics.last_log_index.unwrap_or(0);
        status.committed_index = metrics.local_committed.map_or(0, |id| id.index);
        status.applied_index = state.fence.last_applied.map_or(0, |at| at.index);
        status.applied_term = state.fence.last_applied.map_or(0, |at| at.term);
        status.applied_at = self.store.applied_state.advanced_at();
        status.data_index = state.fence.last_data.map_or(0, |at| at.index);
        status.purged_index = metrics.purged.map_or(0, |id| id.index);
        let recorded = self.store.watches.recorded.borrow().clone();
        let recorded = recorded.map(|recorded| recorded.applied);
        status.checkpoint_index = recorded.map_or(0, |applied| applied.index);
        status.checkpoint_term = recorded.map_or(0, |applied| applied.term);
        let membership = metrics.membership_config.log_id();
        status.membership_index = membership.as_ref().map_or(0, |id| id.index);
        status.disk_usage = self.maintenance.disk_sample.get().usage;
        status.database_hash = format!("{:032x}", db_stats.hash);
        status.page_count = db_stats.page_count;
        status.page_size = db_stats.page_size;
        status.wal_bytes = db_stats.wal_bytes;
        status.log_bytes = self.store.log.bytes();
        status.log_written = self.store.log.written();
        status.log_cut_off = self.store.log.truncated_entries();
        status.foreign_keys = self.store.settings.enforces_foreign_keys();
        status.start_blocked = status
            .start_blocked
            .take()
            .or_else(|| self.restore.pending_restore_message());
        let blockers = [
            &status.out_of_service,
            &status.removed,
            &status.start_blocked,
            &status.disk_hung,
        ];
        status.ready =
            state.fence.last_data.is_some() && blockers.iter().all(|blocker| blocker.is_none());
        let readers = self.store.watches.readers.get();
        status.readers = readers.map(Readers::load).unwrap_or_default();
        status.checkpoint_blocked = self.maintenance.checkpoint_blocked();
        self.fill_statistics(status);
        self.fill_members(status);
    }

    fn fill_statistics(&self, status: &mut NodeStatus) {
        status.stages = self.store.stages.all();
        status.redialed = self.env.endpoint.reconnects();
        status.repair = self.store.repairs.status(&self.env.options);
        status.transfers = self.group.transfers.all();
        status.freeze_longest = self.store.pinned_snapshots.longest_pin();
        status.checkpoint_longest = self.store.pinned_snapshots.longest_checkpoint();
    }

    fn fill_members(&self, status: &mut NodeStatus) {
        status.leader = self.group.consensus.leader();
        status.members = self.group.consensus.known_members();
        status.role = if status.removed.is_some() {
            MemberRole::Removed
        } else {
            self.group
                .consensus
                .role_of(status.raft_id)
                .unwrap_or_default()
        };
        for member in &mut status.members {
            member.progress = self.group.progress.progress_of(member.raft_id);
        }
        status.progress = self.group.progress.progress_of(status.raft_id);
    }
}
