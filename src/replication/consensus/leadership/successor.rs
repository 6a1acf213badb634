//! Chooses the voter that takes over a leadership, without I/O or a clock.
//!
//! Several tasks move the leadership independently, each for its own [`Reason`]. They share one
//! rule, so that none of them chooses a voter from which another would take the leadership back.

use std::cmp::Reverse;
use std::time::Duration;

/// Why the leader gives up its leadership. The fields describe the leader.
#[derive(Clone, Copy, Debug)]
pub enum Reason {
    /// An operator or a membership change demands it, so even a silent voter is tried.
    StepDown,
    /// The leader is shutting down, and must not wait for a silent voter.
    Shutdown,
    /// The leader's disk is almost full.
    FullDisk {
        /// The free space below which a disk is almost full.
        reserve_bytes: u64,
    },
    /// The leader's disk is slow.
    SlowDisk {
        /// The duration of its last sync.
        sync_time: Duration,
    },
    /// Another node may have a higher `--leader-priority` than this one.
    Priority(u8),
    /// Another node of the same priority may lead clearly fewer databases.
    Spread {
        /// The leader's `--leader-priority`.
        priority: u8,
        /// The number of databases that its node leads.
        leaders: usize,
    },
}

/// What the leader knows about another voter. A field that it does not know has its default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Candidate {
    /// Whether the voter has recently responded.
    pub is_responsive: bool,
    /// Whether a call to its disk is overdue.
    pub has_stalled_disk: bool,
    /// Whether it reports a slow disk.
    pub has_slow_disk: bool,
    /// Whether its disk is above the reserve; `None` before its first report.
    pub has_disk_space: Option<bool>,
    /// The free space on its disk.
    pub free_bytes: u64,
    /// How long it last took to acknowledge entries, which includes its sync.
    pub append_time: Option<Duration>,
    /// The index up to which its log matches the leader's.
    pub matched_index: u64,
    /// Whether its node is being drained, or fails a health check that a leader must pass.
    pub is_unfit: bool,
    /// Its node's `--leader-priority`.
    pub priority: u8,
    /// The number of databases that its node leads.
    pub leaders: usize,
}

impl Candidate {
    /// Whether the voter stores entries in less than half of the leader's `sync_time`.
    pub(crate) fn is_clearly_faster(&self, sync_time: Duration) -> bool {
        self.is_responsive && self.append_time.is_some_and(|time| time * 2 < sync_time)
    }

    /// Whether the voter may take over for `reason`.
    pub fn is_eligible(&self, reason: Reason) -> bool {
        // A leader with a stalled or full disk would give up the leadership at once.
        let can_lead =
            self.is_responsive && !self.has_stalled_disk && self.has_disk_space == Some(true);
        // A leader that works well is replaced only by another that does.
        let is_healthy = can_lead && !self.has_slow_disk && !self.is_unfit;
        match reason {
            Reason::StepDown => true,
            Reason::Shutdown => self.is_responsive,
            // Disks of the same size fill up together, so the voter must be well above the reserve.
            Reason::FullDisk { reserve_bytes } => {
                can_lead && self.free_bytes >= reserve_bytes / 4 * 5
            }
            Reason::SlowDisk { sync_time } => can_lead && self.is_clearly_faster(sync_time),
            Reason::Priority(priority) => is_healthy && self.priority > priority,
            Reason::Spread { priority, leaders } => {
                let leads_fewer = self.leaders.saturating_mul(3) / 2 + LEADERS_MARGIN < leaders;
                is_healthy && self.priority == priority && leads_fewer
            }
        }
    }
}

/// Returns the best of the eligible `voters`, which must not include the leader. Of equally good
/// voters it returns the last. Callers list them by Raft ID, which is random in each group, so the
/// groups spread over equal nodes.
pub fn choose<T>(reason: Reason, voters: impl IntoIterator<Item = (T, Candidate)>) -> Option<T> {
    let wants_speed = matches!(reason, Reason::SlowDisk { .. });
    let voters = voters.into_iter();
    let eligible = voters.filter(|(_, voter)| voter.is_eligible(reason));
    let best = eligible.max_by_key(|(_, voter)| {
        (
            voter.is_responsive,
            !voter.has_stalled_disk,
            voter.has_disk_space != Some(false),
            !voter.has_slow_disk,
            voter.priority,
            Reverse(voter.append_time.filter(|_| wants_speed)),
            voter.matched_index,
        )
    });
    best.map(|(id, _)| id)
}

/// How many fewer databases a node must lead to be given another. Reports are up to two seconds
/// old, and in that time several nodes may choose the same successor.
const LEADERS_MARGIN: usize = 4;

#[cfg(test)]
mod tests;
