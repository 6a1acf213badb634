//! What the owner of an archiver decides for it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use wallaby_runtime::requests::RequestError;

use super::limits::Limits;
use wallaby_replica::Database;
use wallaby_runtime::health::checks::Check;

/// The resources, the schedule and the duties of one archiver.
pub(crate) struct Policy {
    /// An archiver waits only for those archivers with which it shares these limits.
    pub(crate) limits: Arc<Limits>,
    /// The approximate limit of a log object.
    pub(crate) log_object_bytes: usize,
    pub(crate) schedule: Schedule,
    /// Whether the archiver records the cluster's name in an archive that has none.
    pub(crate) claims_cluster_name: bool,
    /// Looks up the name that is stored beside the timelines, if they need one.
    pub(crate) label: Option<Label>,
    /// Whether each restore or recovery starts a new Raft log on a copy of the data.
    pub(crate) restarts_log: bool,
    /// The archive of the default database, if this one lies within it.
    pub(crate) root: Option<Root>,
}

/// The archive of a cluster, and its default database once that is open.
pub(crate) struct Root {
    pub(crate) store: wallaby_archive::Store,
    pub(crate) default: Arc<OnceLock<Database>>,
}

impl Root {
    /// Whether the default database reports that another cluster may own the archive.
    pub(super) fn is_disputed(&self) -> bool {
        let health = self.default.get().map(|default| default.monitor().health());
        let mut findings = health.iter().flat_map(|health| &health.findings);
        findings.any(|finding| finding.check == Check::ArchiveTimeline)
    }

    /// Whether the default database's timelines show a clone of this cluster. That has the same
    /// groups for named databases, so their newer commits may be its own. Blocks.
    pub(super) fn shows_clone(&self) -> Result<bool, wallaby_archive::Error> {
        let applied = self.default.get().map(|it| it.archiving().applied_state());
        let Some(own) = applied.and_then(Result::ok) else {
            return Ok(false);
        };
        let tree = wallaby_archive::TimelineTree::load(&self.store)?;
        let [tip] = tree.tips()[..] else {
            return Ok(!tree.tips().is_empty());
        };
        let ends = tree
            .lineage(tip)
            .into_iter()
            .filter_map(|it| it.0.head?.state);
        let found = ends.enumerate().find(|(_, end)| end.cluster == own.cluster);
        // If the own history goes on in the archive, the volumes are older than a real recovery.
        let own_index = own.data.map_or(0, |commit| commit.index);
        Ok(found.is_some_and(|(depth, end)| depth > 0 && end.data_index() <= own_index))
    }

    /// Fails if the key is wrong, or if an operator has selected another cluster, whose sleeping
    /// databases would not notice what this one writes or deletes. Blocks.
    pub(super) fn check_authority(
        &self,
    ) -> Result<wallaby_archive::TimelineTree, wallaby_archive::Error> {
        let tree = wallaby_archive::TimelineTree::load(&self.store)?;
        let id = self
            .default
            .get()
            .and_then(|default| default.monitor().health().archive?.timeline);
        let own = tree
            .timelines()
            .find(|timeline| Some(timeline.id().0) == id);
        if own.is_some_and(|own| !tree.is_eligible(own)) {
            let reason = "another cluster was selected; give this one its own --archive URL";
            return Err(wallaby_archive::Error::OutOfReach(reason.to_owned()));
        }
        Ok(tree)
    }

    /// Also fails while two clusters compete for the archive, because either may be the clone.
    pub(crate) fn check_may_delete(&self) -> Result<(), wallaby_archive::Error> {
        match self.check_authority()?.choose(None) {
            Err(error @ wallaby_archive::Error::Ambiguous(_)) => Err(error),
            _ => Ok(()),
        }
    }
}

type Label = Box<dyn Fn() -> Result<String, RequestError> + Send + Sync>;

/// When an archiver contacts the store, which bills every request.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    /// Whether the store is left alone until there is an unarchived commit. The archived index
    /// then decides what is uploaded, so it counts only what can be restored, and it is saved.
    pub(super) is_on_demand: bool,
    /// How often a leader samples the lag, and looks whether an audit is due.
    pub(super) poll_interval: Duration,
    pub(super) leader_probe_interval: Duration,
    pub(super) follower_probe_interval: Duration,
    /// The shortest time between two periodic audits that pass.
    pub(super) audit_interval_min: Duration,
    /// The delay after an audit that could not complete.
    pub(super) audit_retry: Duration,
    /// The longest delay of the first verification.
    pub(super) verify_delay_max: Duration,
    /// A page file is due at once if earlier attachments have left this many log objects after it.
    pub(super) inherited_objects_max: usize,
}

impl Schedule {
    /// For a replica that stays open. Its probes notice an outage on behalf of the whole node.
    pub(crate) const CONTINUOUS: Self = Self {
        is_on_demand: false,
        poll_interval: Duration::from_millis(250),
        // Together with the client's retries, a failure becomes visible within ten seconds.
        leader_probe_interval: Duration::from_secs(4),
        follower_probe_interval: Duration::from_secs(10),
        audit_interval_min: Duration::ZERO,
        audit_retry: Duration::from_secs(10),
        // A node that restarts daily would otherwise never verify.
        verify_delay_max: Duration::from_secs(3600),
        inherited_objects_max: usize::MAX,
    };

    /// For one of hundreds of replicas that sleep and wake.
    pub(crate) const ON_DEMAND: Self = Self {
        is_on_demand: true,
        poll_interval: Duration::from_millis(850),
        leader_probe_interval: Duration::from_secs(60),
        follower_probe_interval: Duration::from_secs(60),
        audit_interval_min: Duration::from_secs(24 * 3600),
        audit_retry: Duration::from_secs(15),
        verify_delay_max: Duration::MAX,
        // Each waking restarts the interval of page files, and reads the log since the last one.
        inherited_objects_max: 8,
    };
}
