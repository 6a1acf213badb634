//! The faults that the nemesis can inject.

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Fault {
    /// Kills a node with SIGKILL and restarts it shortly after.
    Kill,
    /// Kills and restarts all nodes at once.
    KillAll,
    /// Kills and restarts the leader.
    KillLeader,
    /// Stops a node with SIGTERM and restarts it shortly after.
    Stop,
    /// Stops and restarts all nodes at once.
    StopAll,
    /// Pauses a node with SIGSTOP and resumes it shortly after.
    Pause,
    /// Pauses and resumes the leader.
    PauseLeader,
    /// Partitions a node from all other nodes.
    Isolate,
    /// Partitions the leader from all other nodes.
    IsolateLeader,
    /// Partitions the leader during a burst of transactions, so that its last commits reach no
    /// node. The leader survives, and must drop them.
    LoseCommits,
    /// The same, but the first of those commits still arrive, and only their acknowledgements are
    /// lost.
    LoseLaterCommits,
    /// Partitions the cluster into two groups.
    Halves,
    /// Cuts the link between two nodes, which both still reach the others.
    Bridge,
    /// Drops all traffic from other nodes to a node.
    Deaf,
    /// Drops all traffic from a node to other nodes.
    Mute,
    /// Partitions and reconnects a node several times per second.
    Flap,
    /// Adds delay and jitter to a node's links.
    Slow,
    /// Drops some packets on all links.
    Lossy,
    /// Duplicates some packets on all links.
    Duplicate,
    /// Reorders some packets on all links.
    Reorder,
    /// Flips a bit in some packets on all links.
    Corrupt,
    /// Limits the bandwidth of a node's links.
    Narrow,
    /// Partitions a node from the clients, but not from the other nodes.
    ClientsCut,
    /// Drops some packets between the clients and the nodes.
    ClientsLossy,
    /// Fills a node's disk temporarily.
    DiskFull,
    /// Hangs one class of a node's file operations, or all of them.
    DiskHung,
    /// Hangs file operations of the leader.
    DiskHungLeader,
    /// Hangs the file operations of all nodes at once.
    DiskHungAll,
    /// Delays each sync of a node by up to three seconds.
    DiskSlow,
    /// Delays the syncs of each node by up to three seconds, and kills the leader.
    SlowFailover,
    /// Exhausts the memory that a node's limit leaves for SQLite, with concurrent queries.
    MemoryPressure,
    /// Restarts a node with an empty data directory.
    Wipe,
    /// Flips a bit in the database file of a running node.
    FlipDatabase,
    /// Stops a node and flips a bit in its Raft log.
    FlipLog,
    /// Stops or kills a node, and flips a bit in any of its files.
    FlipFile,
    /// Transfers leadership to a node.
    Transfer,
    /// Removes a node from the cluster and rejoins it with an empty data directory.
    Replace,
    /// Requests a checkpoint on a node.
    Snapshot,
    /// Kills a program on a mount with SIGKILL.
    KillProgram,
    /// Pauses and resumes a program on a mount.
    PauseProgram,
    /// Kills and restarts a mount.
    KillMount,
    /// Pauses and resumes a mount.
    PauseMount,
    /// Partitions a mount from all nodes, in one direction or both.
    IsolateMount,
}

impl Fault {
    /// The faults of mounts and their programs.
    pub const OF_MOUNTS: [Self; 5] = [
        Self::KillProgram,
        Self::PauseProgram,
        Self::KillMount,
        Self::PauseMount,
        Self::IsolateMount,
    ];

    /// All faults of the cluster.
    pub const ALL: [Self; 38] = [
        Self::Kill,
        Self::KillAll,
        Self::KillLeader,
        Self::Stop,
        Self::StopAll,
        Self::Pause,
        Self::PauseLeader,
        Self::Isolate,
        Self::IsolateLeader,
        Self::LoseCommits,
        Self::LoseLaterCommits,
        Self::Halves,
        Self::Bridge,
        Self::Deaf,
        Self::Mute,
        Self::Flap,
        Self::Slow,
        Self::Lossy,
        Self::Duplicate,
        Self::Reorder,
        Self::Corrupt,
        Self::Narrow,
        Self::ClientsCut,
        Self::ClientsLossy,
        Self::DiskFull,
        Self::DiskHung,
        Self::DiskHungLeader,
        Self::DiskHungAll,
        Self::DiskSlow,
        Self::SlowFailover,
        Self::MemoryPressure,
        Self::Wipe,
        Self::FlipDatabase,
        Self::FlipLog,
        Self::FlipFile,
        Self::Transfer,
        Self::Replace,
        Self::Snapshot,
    ];

    /// Returns whether the affected nodes cannot take part in a quorum.
    #[must_use]
    pub fn makes_unavailable(self) -> bool {
        !matches!(
            self,
            Self::Bridge
                | Self::Slow
                | Self::Lossy
                | Self::Duplicate
                | Self::Reorder
                | Self::Corrupt
                | Self::Narrow
                | Self::ClientsCut
                | Self::ClientsLossy
                | Self::MemoryPressure
                | Self::FlipDatabase
                | Self::Transfer
                | Self::Snapshot
        ) && !Self::OF_MOUNTS.contains(&self)
    }

    /// Returns whether the fault takes all nodes down at once.
    #[must_use]
    pub fn affects_all(self) -> bool {
        matches!(
            self,
            Self::KillAll | Self::StopAll | Self::DiskHungAll | Self::SlowFailover
        )
    }

    /// Returns whether a node loses data, which the other nodes must then have.
    #[must_use]
    pub fn loses_data(self) -> bool {
        matches!(
            self,
            Self::Wipe | Self::FlipDatabase | Self::FlipLog | Self::FlipFile | Self::Replace
        )
    }

    /// Returns whether the fault makes file operations wait.
    #[must_use]
    pub fn stalls_disk(self) -> bool {
        matches!(
            self,
            Self::DiskHung
                | Self::DiskHungLeader
                | Self::DiskHungAll
                | Self::DiskSlow
                | Self::SlowFailover
        )
    }

    /// Returns whether this is a network fault.
    #[must_use]
    pub fn is_link_fault(self) -> bool {
        matches!(
            self,
            Self::Isolate
                | Self::IsolateLeader
                | Self::Halves
                | Self::Bridge
                | Self::Deaf
                | Self::Mute
                | Self::Flap
        ) || self.needs_switch()
    }

    /// Returns whether the fault requires the switch, because the UDP proxies cannot simulate it.
    #[must_use]
    pub fn needs_switch(self) -> bool {
        matches!(
            self,
            Self::Slow
                | Self::Lossy
                | Self::Duplicate
                | Self::Reorder
                | Self::Corrupt
                | Self::Narrow
                | Self::ClientsCut
                | Self::ClientsLossy
        )
    }

    /// Returns whether the fault targets the current leader.
    #[must_use]
    pub fn targets_leader(self) -> bool {
        matches!(
            self,
            Self::KillLeader | Self::PauseLeader | Self::IsolateLeader | Self::DiskHungLeader
        ) || self.loses_commits()
    }

    /// Returns whether the fault makes the leader drop pending commits.
    #[must_use]
    pub fn loses_commits(self) -> bool {
        matches!(self, Self::LoseCommits | Self::LoseLaterCommits)
    }
}
