//! The openraft configuration.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::Error;

/// Builds openraft's configuration from the node options.
pub(crate) fn raft_config(options: &DatabaseConfig) -> Result<Config, Error> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "wallaby".to_owned(),
        heartbeat_interval: ms(options.heartbeat()),
        // openraft uses the minimum as the timeout of pre-vote and leadership transfer requests,
        // and the maximum as the length of the lease.
        election_timeout_min: ms(options.election_timeout() * 7 / 8),
        election_timeout_max: ms(options.election_timeout()),
        // The module `election` starts the elections.
        enable_elect: false,
        enable_pre_vote: Some(true),
        // A restarted leader must win a new election. Leadership then implies a new term, and
        // applying the first entry of that term proves that all earlier entries are applied.
        enable_leader_restore: Some(false),
        // Disabled in a group that shares heartbeats. openraft does not see those, and would
        // conclude that the leader has lost its quorum. `Liveness::beat` does this job instead.
        quorum_loss_probe_interval: (!options.shares_heartbeats)
            .then(|| ms(options.election_timeout() * 2)),
        max_payload_entries: 512,
        // Raft's core responds to no heartbeat while this queue is full. Each commit takes one
        // slot, and a follower that applies a large transaction falls behind by thousands of
        // commits.
        state_machine_channel_size: Some(1 << 16),
        // Snapshots and purges are driven by checkpoint records and log size: see
        // `replication/replica/maintenance/purge.rs`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        backoff: Some(RECONNECT_BACKOFF.to_owned()),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| Error::Configuration(error.to_string()))
}

/// Starts short, because most disconnects are restarts on the same machine.
const RECONNECT_BACKOFF: &str = "50ms 100ms ...1s";
