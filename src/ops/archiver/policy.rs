//! What the owner of an archiver decides for it.

use std::sync::Arc;
use std::time::Duration;

use runtime::requests::RequestError;

use super::limits::Limits;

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
    pub(crate) root: Option<archive::Store>,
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
    /// A page file is due at once if earlier sessions have left this many log objects after it.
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
