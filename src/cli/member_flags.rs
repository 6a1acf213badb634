//! The membership flags of `wallaby serve`: the node's role, and when nodes are removed. The names
//! and defaults are rqlited's.

use std::time::Duration;
use wallaby_client::switch;

use wallaby_host::HostConfig;

use crate::cli::flag_values::parse_timeout;

/// The node's role, and its removal from the cluster.
#[derive(clap::Args)]
#[allow(clippy::struct_excessive_bools)]
pub(crate) struct MemberFlags {
    /// Join as a read replica, which has a full copy of the database but does not vote. Applies
    /// only when the node first joins.
    #[arg(long)]
    pub(crate) raft_non_voter: bool,
    /// From 0 to 255. Leaders hand over to a healthy voter with a higher value, so give the highest
    /// to the nodes near the application.
    #[arg(long, value_name = "N", default_value_t = 0)]
    leader_priority: u8,
    /// Start at a new address with a data directory that was copied from a crashed node. The
    /// original must never start again.
    #[arg(long)]
    pub(crate) confirm_move: bool,
    /// Join again if this node was removed and is restarted with --join. With false, a removed node
    /// stays out until its data directory is emptied.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(crate) rejoin: bool,
    /// Shut down Raft on this node when it is removed from the cluster.
    #[arg(long)]
    pub(crate) raft_remove_shutdown: bool,
    /// Remove this node from the cluster when it shuts down.
    #[arg(long)]
    pub(crate) raft_cluster_remove_shutdown: bool,
    /// How long a voter may be unreachable before the leader removes it; 0 never removes it.
    #[arg(long, value_name = "DURATION", default_value = "0h", value_parser = parse_timeout)]
    pub(crate) raft_reap_node_timeout: Duration,
    /// How long a read replica may be unreachable before the leader removes it; 0 never removes it.
    #[arg(long, value_name = "DURATION", default_value = "0h", value_parser = parse_timeout)]
    pub(crate) raft_reap_read_only_node_timeout: Duration,
}

impl MemberFlags {
    /// Copies the flags into the node's options.
    pub(crate) fn apply(&self, host: &mut HostConfig) {
        host.leader_priority = self.leader_priority;
        host.database.replica = self.raft_non_voter;
        host.database.is_move_confirmed = self.confirm_move;
        host.database.rejoins = self.rejoin;
        host.database.stops_when_removed = self.raft_remove_shutdown;
        host.database.leaves_on_close = self.raft_cluster_remove_shutdown;
        host.database.reap_voters = self.raft_reap_node_timeout;
        host.database.reap_replicas = self.raft_reap_read_only_node_timeout;
    }
}
