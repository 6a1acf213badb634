//! The groups that are traced: when this node brought each from stage to stage.
//!
//! A group is traced if the key of one of its writes says so. Its entry has the keys, so all nodes
//! trace the same groups and have nothing more to tell each other.

use std::ops::Range;
use std::time::Instant;

use super::stages::Stage;
use crate::api::backlog::Backlog;
use wal::Position;

/// One stage of one group, on this node.
#[derive(Clone, Debug)]
pub struct TracedStage {
    /// The index of the group's last entry, by which all nodes know it.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// What was reached at the end of the time; with [`Stage::Grouped`], the time is that of the
    /// whole group on the leader.
    pub stage: Stage,
    /// How long that took.
    pub time: Range<Instant>,
}

/// What this node did with traced groups, until somebody fetches it.
#[derive(Debug)]
pub(crate) struct TracedGroups(pub(crate) Backlog<TracedStage>);

/// When the leader's thread was where with a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlightTimes {
    pub(crate) begun: Instant,
    pub(crate) executed: Instant,
    pub(crate) decided: Instant,
}

impl TracedGroups {
    /// This node has brought the group of the entry at `position` to a stage.
    pub(crate) fn reached(&self, position: Position, stage: Stage, time: Range<Instant>) {
        self.0.push(TracedStage {
            index: position.index,
            term: position.term,
            stage,
            time,
        });
    }

    /// The leader's thread has finished with a group now.
    pub(crate) fn landed(&self, position: Position, times: FlightTimes) {
        let FlightTimes {
            begun,
            executed,
            decided,
        } = times;
        self.reached(position, Stage::Executed, begun..executed);
        self.reached(position, Stage::Committed, executed..decided);
        self.reached(position, Stage::Grouped, begun..Instant::now());
    }
}

impl Default for TracedGroups {
    fn default() -> Self {
        Self(Backlog::new(STAGES_MAX))
    }
}

/// More than are fetched at a time.
const STAGES_MAX: usize = 4096;
