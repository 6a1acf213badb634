//! The checks of one database: a list of those that fail on any of its members.
//!
//! Each node evaluates its own checks (`local`), including those that background tasks report. Its
//! peers fetch the result with every progress poll and add what only they can see (`observed`).
//! The host adds the evidence of all databases, and derives the promises.
//!
//! Most checks name a known cause. `schema_read`, `write_wait` and `failure_rate` measure what
//! clients experience, so that an unknown cause is reported too.

mod backup_flags;
pub(crate) mod backups;
mod failure_rate;
mod foreign_keys;
mod local;
mod memory;
mod mounts;
mod neighbours;
mod observed;
mod schema_read;
mod write_wait;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::health::backup_flags::BackupFlag;
use crate::health::backups::Backups;
use crate::loads::Loads;
use crate::maintenance::Maintenance;
use crate::mounts::Mounts;
use crate::restore::Restore;
use wallaby_consensus::Consensus;
use wallaby_consensus::cluster::lost_quorum;
use wallaby_consensus::group::RaftGroup;
use wallaby_consensus::members::progress::MembersProgress;
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::Check;
use wallaby_runtime::health::report::ClusterHealth;
use wallaby_runtime::requests::active_requests::ActiveRequests;
use wallaby_runtime::status::{ArchiveStatus, MemberStatus};
use wallaby_store::commit::in_flight::InFlight;
use wallaby_store::commit::stages::Stages;
use wallaby_store::disk::space::DiskSpace;
use wallaby_store::open::Store;
use wallaby_store::repair::Repairs;
use wallaby_store::settings::SettingsStore;
use wallaby_store::transaction::registry::Transactions;
use wallaby_store::write::WriteQueue;
use wallaby_store::writer_thread::watches::Watches;
use wallaby_transport::Endpoint;
use wallaby_wal::ClusterVersion;

/// Judges the health of this replica, and combines it with the reports of the other members.
pub(crate) struct HealthMonitor {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    endpoint: Endpoint,
    log: Log,
    watches: Watches,
    disk_space: Arc<DiskSpace>,
    repairs: Arc<Repairs>,
    in_flight: Arc<InFlight>,
    stages: Arc<Stages>,
    settings: Arc<SettingsStore>,
    transactions: Arc<Transactions>,
    archive: Option<Arc<Mutex<ArchiveStatus>>>,
    restore: Arc<Restore>,
    maintenance: Arc<Maintenance>,
    loads: Arc<Loads>,
    mounts: Arc<Mounts>,
    writes: Arc<WriteQueue>,
    active_requests: Arc<ActiveRequests>,
    backups: Arc<Backups>,
    backup_flags: [BackupFlag; 2],
}

impl HealthMonitor {
    #[expect(clippy::too_many_arguments, reason = "one for each monitored part")]
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        group: &RaftGroup,
        archive: Option<Arc<Mutex<ArchiveStatus>>>,
        restore: &Arc<Restore>,
        maintenance: &Arc<Maintenance>,
        loads: &Arc<Loads>,
        mounts: &Arc<Mounts>,
        writes: &Arc<WriteQueue>,
        active_requests: &Arc<ActiveRequests>,
        backups: &Arc<Backups>,
    ) -> Arc<Self> {
        Arc::new(Self {
            backup_flags: BackupFlag::load(&env.options.data_dir),
            consensus: Arc::clone(&group.consensus),
            progress: Arc::clone(&group.progress),
            options: Arc::clone(&env.options),
            health: Arc::clone(&env.health),
            endpoint: env.endpoint.clone(),
            log: store.log.clone(),
            watches: store.watches.clone(),
            disk_space: Arc::clone(&store.disk_space),
            repairs: Arc::clone(&store.repairs),
            in_flight: Arc::clone(&store.in_flight),
            stages: Arc::clone(&store.stages),
            settings: Arc::clone(&store.settings),
            transactions: Arc::clone(&store.transactions),
            archive,
            restore: Arc::clone(restore),
            maintenance: Arc::clone(maintenance),
            loads: Arc::clone(loads),
            mounts: Arc::clone(mounts),
            writes: Arc::clone(writes),
            active_requests: Arc::clone(active_requests),
            backups: Arc::clone(backups),
        })
    }

    /// Whether a majority of the voters responded to this node's last polls.
    pub(crate) fn reaches_majority(&self) -> bool {
        let is_unreachable = |id| self.progress.health(id).is_unreachable;
        observed::has_quorum(&self.consensus.known_members(), is_unreachable)
    }

    pub(crate) fn cluster_health(&self) -> ClusterHealth {
        let waiting_since = self.writes.activity().waiting_since;
        let mut health = ClusterHealth {
            write_wait: waiting_since.map_or(Duration::ZERO, |since| since.elapsed()),
            notes: Vec::from_iter(self.upgrade_note()),
            ..ClusterHealth::default()
        };
        let mut members = self.consensus.known_members();
        // The leader's backup flags win a tie.
        members.sort_by_key(|member| !member.leader);
        let own_id = self.consensus.raft_id();
        let has_quorum = self.reaches_majority();
        let rejected = |member: &MemberStatus| {
            observed::rejected(member, &self.progress.health(member.raft_id))
        };
        let recover = lost_quorum::recover_command(&self.consensus, &self.progress);
        if let Some(mut problem) = observed::leader(&members, own_id, has_quorum, &recover) {
            if let Some(obstacle) = members.iter().find_map(rejected).filter(|_| !has_quorum) {
                problem.remedy = obstacle.remedy;
            }
            let problem = lost_quorum::problem(&self.consensus, &self.progress).unwrap_or(problem);
            health.add(Check::Leader, &self.consensus.member().name, None, problem);
        }
        let leader = members.iter().find(|member| member.leader);
        let leader = leader.and_then(|leader| self.progress.progress_of(leader.raft_id));
        let mut backups = Vec::new();
        for member in &members {
            let mut peer = self.progress.health(member.raft_id);
            if member.raft_id == own_id {
                peer.report = Some(self.health_report());
            }
            let progress = self.progress.progress_of(member.raft_id);
            let report = peer.report.unwrap_or_default();
            let pending = match (&progress, member.leader) {
                (None, _) => vec![Check::Unreachable.into()],
                (_, true) => report.pending_on_leader,
                (_, false) => report.pending,
            };
            backups.push(report.backups);
            if peer.is_unreachable {
                // The member's last report is out of date.
                let problem = rejected(member).unwrap_or_else(|| {
                    observed::unreachable(member, progress.as_ref(), has_quorum, &recover)
                });
                health.add(Check::Unreachable, &member.name, None, problem);
                continue;
            }
            if member.leader {
                health.archive = report.archive;
                health.mounts = report.mounts;
            }
            for (check, problem) in report.problems {
                health.add(check, &member.name, None, problem);
            }
            let compared = progress.as_ref().zip(leader.as_ref());
            if let Some(problem) =
                compared.and_then(|(own, leader)| observed::divergence(own, leader))
            {
                health.add(Check::Divergence, &member.name, None, problem);
            }
            for check in pending {
                health.add_pending(check, &member.name);
            }
        }
        let flags = self.backup_flags.iter();
        let arguments = flags.flat_map(|flag| flag.arguments(&backups));
        health.backup_arguments = arguments.cloned().collect();
        health
    }

    fn upgrade_note(&self) -> Option<String> {
        let version = self.settings.get().cluster_version?;
        (version < ClusterVersion::CURRENT).then(|| NOT_FINALIZED.to_owned())
    }
}

const NOT_FINALIZED: &str = "The upgrade is not finalized: a node can still return to the previous \
    release. When all nodes are upgraded, run `wallaby members finalize`.";
