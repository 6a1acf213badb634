//! What a node remembers about its replicas while they sleep. A healthy one has no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::messages::DatabaseProblem;
use crate::record::GroupKey;

/// The replicas of this node that need attention.
#[derive(Default)]
pub(crate) struct Inventory {
    /// Whether the directories have been compared with the catalog since the node started.
    pub(crate) is_taken: bool,
    /// Missing or corrupt. Only a leader's request replaces them.
    pub(crate) broken: BTreeSet<GroupKey>,
    /// Closed while a member lagged or commits were not archived, so they must wake again.
    pub(crate) unsettled: BTreeMap<GroupKey, Backoff>,
    /// The most severe failing check of each.
    pub(crate) problems: BTreeMap<GroupKey, DatabaseProblem>,
    /// Why and when each last failed for good. It is reported for a minute, although it reopens.
    pub(crate) failures: BTreeMap<GroupKey, (DatabaseProblem, Instant)>,
}

impl Inventory {
    pub(crate) fn forget(&mut self, key: GroupKey) {
        self.broken.remove(&key);
        self.unsettled.remove(&key);
        self.problems.remove(&key);
        self.failures.remove(&key);
    }

    pub(crate) fn all_problems(&mut self) -> impl Iterator<Item = &DatabaseProblem> {
        self.failures
            .retain(|_, (_, at)| at.elapsed() < Duration::from_secs(60));
        self.failures
            .values()
            .map(|failure| &failure.0)
            .chain(self.problems.values())
    }
}

/// Spaces out the attempts at something that keeps failing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Backoff {
    pub(crate) failures: u32,
    failed_at: Option<Instant>,
}

impl Backoff {
    pub(crate) fn fail(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Some(Instant::now());
    }

    /// Whether the pause has passed, which doubles from 0.5 s to about a minute.
    pub(crate) fn is_due(self) -> bool {
        let pause = Duration::from_millis(250 << self.failures.min(8));
        self.failed_at.is_none_or(|at| at.elapsed() >= pause)
    }
}
