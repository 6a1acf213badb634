//! Fault schedules: the kinds, frequency and duration of faults.

use std::time::Duration;

use super::fault::Fault::{
    self, Bridge, ClientsCut, ClientsLossy, Corrupt, Deaf, DiskFull, DiskHung, DiskHungAll,
    DiskHungLeader, DiskSlow, Duplicate, Flap, FlipDatabase, FlipFile, FlipLog, Halves, Isolate,
    IsolateLeader, IsolateMount, Kill, KillAll, KillLeader, KillMount, KillProgram, LoseCommits,
    LoseLaterCommits, Lossy, MemoryPressure, Mute, Narrow, Pause, PauseLeader, PauseMount,
    PauseProgram, Reorder, Replace, Slow, SlowFailover, Snapshot, Stop, StopAll, Transfer, Wipe,
};
use crate::seed::Random;

/// A named schedule.
#[derive(Clone, Debug)]
pub struct Schedule {
    name: &'static str,
    faults: Vec<Fault>,
    /// The range of the interval between the starts of two faults.
    gap: (Duration, Duration),
    /// The range of the duration of a fault.
    length: (Duration, Duration),
    /// The maximum number of unavailable nodes. `None` means that a majority stays available.
    out_max: Option<usize>,
}

impl Schedule {
    /// Looks up a schedule by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let (name, faults) = TABLE.into_iter().find(|(found, _)| *found == name)?;
        let millis = Duration::from_millis;
        let (gap, length) = match name {
            "short" | "failovers" => ((100, 700), (200, 1500)),
            "mounts" | "databases" => ((100, 1100), (100, 1200)),
            _ => ((200, 2600), (200, 4000)),
        };
        Some(Self {
            name,
            faults: faults.to_vec(),
            gap: (millis(gap.0), millis(gap.1)),
            length: (millis(length.0), millis(length.1)),
            out_max: (name == "blackout").then_some(usize::MAX),
        })
    }

    /// The names of all schedules.
    #[must_use]
    pub fn names() -> Vec<&'static str> {
        TABLE.iter().map(|(name, _)| *name).collect()
    }

    /// The name of the schedule.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns whether each node needs its own file system, for disk-full faults.
    #[must_use]
    pub fn needs_disks(&self) -> bool {
        self.faults.contains(&DiskFull)
    }

    /// Returns whether the nodes need disks that can be stalled.
    #[must_use]
    pub fn stalls_disks(&self) -> bool {
        self.faults.iter().any(|fault| fault.stalls_disk())
    }

    /// Returns whether the nodes need a memory limit that queries can reach.
    #[must_use]
    pub fn limits_memory(&self) -> bool {
        self.faults.contains(&MemoryPressure)
    }

    /// Returns whether the run has mounts.
    #[must_use]
    pub fn has_mounts(&self) -> bool {
        self.faults.contains(&KillMount)
    }

    /// Returns whether the run has named databases.
    #[must_use]
    pub fn has_databases(&self) -> bool {
        self.name == "databases"
    }

    /// The maximum number of unavailable nodes in a cluster of `nodes` nodes.
    #[must_use]
    pub fn out_max(&self, nodes: usize) -> usize {
        self.out_max.unwrap_or((nodes - 1) / 2)
    }

    pub(super) fn faults(&self) -> &[Fault] {
        &self.faults
    }

    pub(super) fn gap(&self, random: &mut Random) -> Duration {
        between(self.gap, random)
    }

    pub(super) fn length(&self, random: &mut Random) -> Duration {
        // Some faults outlast the silence after which a mount's connection is dropped.
        let factor = if self.has_mounts() && random.chance(10) {
            6
        } else {
            1
        };
        between(self.length, random) * factor
    }

    /// The duration of a disk stall. Some outlast the limit of the liveness checker.
    pub(super) fn stall_length(&self, random: &mut Random) -> Duration {
        let seconds = |least, most| (Duration::from_secs(least), Duration::from_secs(most));
        let range = match random.below(if self.name == "stalls" { 3 } else { 8 }) {
            0 => seconds(19, 23),
            1 => seconds(6, 10),
            _ => self.length,
        };
        between(range, random)
    }
}

fn between((least, most): (Duration, Duration), random: &mut Random) -> Duration {
    let share = u32::try_from(random.below(1000)).expect("the value is below 1000");
    least + (most - least) * share / 1000
}

/// The name and faults of each schedule. `short` and `failovers` have more frequent, shorter
/// faults. `blackout` allows the loss of quorum.
const TABLE: [(&str, &[Fault]); 13] = [
    ("all", &Fault::ALL),
    ("short", &Fault::ALL),
    (
        "processes",
        &[
            Kill,
            KillAll,
            KillLeader,
            Stop,
            StopAll,
            Pause,
            PauseLeader,
            Transfer,
        ],
    ),
    (
        "partitions",
        &[
            Isolate,
            IsolateLeader,
            LoseCommits,
            LoseLaterCommits,
            Halves,
            Bridge,
            Deaf,
            Mute,
            Flap,
            ClientsCut,
        ],
    ),
    (
        "packets",
        &[
            Slow,
            Lossy,
            Duplicate,
            Reorder,
            Corrupt,
            Narrow,
            ClientsLossy,
        ],
    ),
    (
        "disks",
        &[
            DiskFull,
            Wipe,
            FlipDatabase,
            FlipLog,
            FlipFile,
            FlipFile,
            Snapshot,
            KillLeader,
            KillAll,
        ],
    ),
    (
        "stalls",
        &[
            DiskHung,
            DiskHungLeader,
            DiskHungLeader,
            DiskHungAll,
            DiskSlow,
            SlowFailover,
            MemoryPressure,
            Snapshot,
            Transfer,
        ],
    ),
    (
        "members",
        &[Replace, Wipe, Transfer, Kill, IsolateLeader, Snapshot, Stop],
    ),
    (
        "blackout",
        &[KillAll, Isolate, IsolateLeader, Halves, Pause, Kill],
    ),
    (
        "failovers",
        &[
            Kill,
            KillAll,
            KillLeader,
            Stop,
            Pause,
            PauseLeader,
            Isolate,
            IsolateLeader,
            LoseCommits,
            LoseLaterCommits,
            Bridge,
            Deaf,
            Mute,
            ClientsCut,
            Transfer,
        ],
    ),
    (
        "mounts",
        &[
            KillProgram,
            KillProgram,
            KillProgram,
            PauseProgram,
            PauseProgram,
            KillMount,
            KillMount,
            PauseMount,
            PauseMount,
            IsolateMount,
            IsolateMount,
            Kill,
            KillLeader,
            Stop,
            Pause,
            Isolate,
            IsolateLeader,
            Bridge,
            Transfer,
        ],
    ),
    (
        "databases",
        &[
            Kill, Kill, KillAll, Stop, Pause, Isolate, Bridge, Deaf, Mute, Slow, Lossy, Transfer,
            Wipe, Wipe, Replace,
        ],
    ),
    ("none", &[]),
];
