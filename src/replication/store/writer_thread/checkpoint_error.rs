//! The reasons why a checkpoint is postponed or fails.

/// Why the writer thread did not complete a checkpoint.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CheckpointError {
    /// A reader or a pinned snapshot needs WAL frames to stay out of the main file.
    #[error("a reader or a snapshot transfer is blocking {blocked} of {total} WAL frames")]
    Blocked {
        /// Number of frames that could not be copied to the main file.
        blocked: u32,
        /// Number of frames in the WAL.
        total: u32,
    },
    /// A WAL frame is corrupt and awaits repair. The text names the page and gives advice.
    #[error("{0}")]
    CorruptFrame(String),
    /// The only replica has lost a directory, in which the checkpoint would have to write.
    #[error("a directory of the database is missing; put it back, or run `wallaby scrub`")]
    DirectoryMissing,
    /// The main file cannot grow to the size of the database.
    #[error("not enough disk space to checkpoint the WAL")]
    DiskFull,
    /// A write or sync failed, which takes the node out of service. The text is the recorded
    /// failure reason.
    #[error("{0}")]
    Failed(String),
    /// The cluster has not created the database yet.
    #[error("the database does not exist yet")]
    NoDatabase,
    /// The node was already out of service.
    #[error("this node has stopped serving")]
    OutOfService,
}
