//! Injected bugs for mutation testing.
//!
//! A test is useful only if it fails when the behaviour it guards is broken. Each [`Bug`] is a
//! realistic defect, and `mutants::is(Bug::...)` marks the code that would contain it.
//! `cargo test-mutants` activates each bug in turn and runs the test named by
//! [`Bug::detected_by`].
//!
//! The bugs exist only with this crate's feature `enabled`, which no crate turns on by default. The
//! variable `WAL_MUTANT` then names the active bug. Without the feature, [`is`] is the constant
//! `false` and the variable is never read.
//!
//! Three candidates are omitted because a second safeguard masks them: applying an entry before the
//! local log has it (checkpoints wait for the log), a leader that executes before it has applied
//! earlier entries (the fence and the lease), and not comparing a received snapshot with its
//! announced hash (each page is compared). No test shows that those safeguards suffice.

#[cfg(all(feature = "enabled", not(debug_assertions)))]
compile_error!("injected bugs must not be compiled into a release build; remove the feature");

/// A mistake that can be planted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Bug {
    /// The log acknowledges what it has written and not synced.
    AckBeforeSync,
    /// The log acknowledges what it has queued and not written.
    AckBeforeWrite,
    /// A vote is given before it is durable.
    VoteNotSynced,
    /// The name of a new segment of the log is not made durable.
    DirectoryNotSynced,
    /// A damaged record in the middle of the log is taken for its torn end.
    CutAtFirstDamage,
    /// The name of a segment is believed, whatever its header says.
    SegmentNameTrusted,
    /// After a failed write the log goes on.
    FailureForgotten,
    /// The checkpoint record says that the main file has what is still to be moved.
    RecordBeforePages,
    /// Pages reach the main file on which the durable record does not count.
    PagesBeforeRecord,
    /// The WAL starts afresh while the durable record counts on it.
    RestartBeforeRecord,
    /// The log is purged up to what is applied, and not to what the checkpoint record covers.
    PurgedBeforeRecord,
    /// Other processes may run checkpoints.
    CheckpointerNotExcluded,
    /// Frames go to the WAL file as SQLite writes them, before their commit.
    CaptureAtWrite,
    /// Frames of an earlier life of the WAL are taken for valid.
    SaltIgnored,
    /// The page with the lock bytes is replicated.
    LockBytePageTaken,
    /// A follower's database does not shrink.
    NotShrunk,
    /// Frames behind the commit frame, rolled back with their savepoint, are captured.
    RolledBackCaptured,
    /// SQLite publishes a transaction that the cluster has refused.
    RefusedPublished,
    /// The page hashes of a refused transaction stay.
    DiscardedHashesLeft,
    /// A delta that was executed on another state takes effect.
    FenceIgnored,
    /// A follower takes its own progress for the leader's read index.
    ReadIndexOfOneself,
    /// A leader answers for the read index without asking a quorum.
    ReadIndexUnconfirmed,
    /// An acknowledgement counts for everything that was sent up to the same log index, also later.
    AcknowledgedByIndex,
    /// A linearizable read does not wait until the index is applied.
    ReadIndexNotAwaited,
    /// A leader that was cut off believes in its lease for ever.
    LeaseForEver,
    /// A node that lost its disk comes back under its old Raft id.
    RaftIdReused,
    /// The database hash is an XOR of checksums.
    HashOfChecksums,
    /// A write whose outcome is unknown is reported as not committed.
    UnknownReportedAsRefused,
    /// Groups that wrote nothing are answered without asking whether this node still leads.
    UnwrittenAnsweredAtOnce,
    /// The checksum of a frame between nodes is not compared.
    FrameChecksumIgnored,
}

impl Bug {
    /// All of them.
    pub const ALL: [Self; 30] = [
        Self::AckBeforeSync,
        Self::AckBeforeWrite,
        Self::VoteNotSynced,
        Self::DirectoryNotSynced,
        Self::CutAtFirstDamage,
        Self::SegmentNameTrusted,
        Self::FailureForgotten,
        Self::RecordBeforePages,
        Self::PagesBeforeRecord,
        Self::RestartBeforeRecord,
        Self::PurgedBeforeRecord,
        Self::CheckpointerNotExcluded,
        Self::CaptureAtWrite,
        Self::SaltIgnored,
        Self::LockBytePageTaken,
        Self::NotShrunk,
        Self::RolledBackCaptured,
        Self::RefusedPublished,
        Self::DiscardedHashesLeft,
        Self::FenceIgnored,
        Self::ReadIndexOfOneself,
        Self::ReadIndexUnconfirmed,
        Self::AcknowledgedByIndex,
        Self::ReadIndexNotAwaited,
        Self::LeaseForEver,
        Self::RaftIdReused,
        Self::HashOfChecksums,
        Self::UnknownReportedAsRefused,
        Self::UnwrittenAnsweredAtOnce,
        Self::FrameChecksumIgnored,
    ];

    /// The test that fails when this mistake is made: its program, and a part of its name. All
    /// programs but `process` run with every `cargo test`.
    #[must_use]
    pub const fn detected_by(self) -> (&'static str, &'static str) {
        match self {
            Self::AckBeforeSync
            | Self::AckBeforeWrite
            | Self::VoteNotSynced
            | Self::DirectoryNotSynced => ("layers", "log_crash::a_power_cut_at_any_call"),
            Self::CutAtFirstDamage => ("layers", "log::a_damaged_interior_is_refused"),
            Self::SegmentNameTrusted => ("layers", "log::a_segment_under_a_wrong_name"),
            Self::FailureForgotten => ("layers", "log_crash::any_failing_call_latches"),
            Self::RecordBeforePages | Self::PagesBeforeRecord | Self::RestartBeforeRecord => {
                ("crashes", "a_crash_at_any_call")
            }
            Self::PurgedBeforeRecord => ("process", "kill::a_log_keeps_what_its_record"),
            Self::CheckpointerNotExcluded => ("layers", "neither_write_nor_checkpoint"),
            Self::CaptureAtWrite => ("layers", "until_the_gate_has_released_it"),
            Self::SaltIgnored => ("layers", "frames_of_an_earlier_generation"),
            Self::LockBytePageTaken => ("layers", "one_of_the_lock_byte_page_are_refused"),
            Self::NotShrunk => ("layers", "shrinks_with_its_leader"),
            Self::RolledBackCaptured => ("layers", "differential::"),
            Self::RefusedPublished => ("cluster", "is_discarded_by_another_leaders_data"),
            Self::DiscardedHashesLeft => ("layers", "capture::after_a_discard"),
            Self::FenceIgnored => ("cluster", "fence::"),
            Self::ReadIndexOfOneself | Self::ReadIndexNotAwaited => {
                ("cluster", "has_applied_what_takes_long")
            }
            Self::ReadIndexUnconfirmed | Self::LeaseForEver => {
                ("cluster", "a_leader_that_is_cut_off_confirms_no_read")
            }
            Self::AcknowledgedByIndex => ("cluster", "acknowledged_before_a_read"),
            Self::RaftIdReused => ("cluster", "formation::a_node_that_lost_its_directory"),
            Self::HashOfChecksums => ("layers", "the_database_hash_is_no_sum_of_checksums"),
            Self::UnknownReportedAsRefused => ("cluster", "discarded_by_a_higher_term_alone"),
            Self::UnwrittenAnsweredAtOnce => {
                ("cluster", "not_answered_by_a_leader_that_is_cut_off")
            }
            Self::FrameChecksumIgnored => ("layers", "every_flipped_bit_and_every_truncation"),
        }
    }

    /// The value of `WAL_MUTANT` that activates this bug.
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

/// Whether this bug is active: never, in this build.
#[cfg(not(feature = "enabled"))]
#[inline]
#[must_use]
pub const fn is(_: Bug) -> bool {
    false
}

/// Whether `WAL_MUTANT` names this bug.
///
/// # Panics
///
/// If the variable names an unknown bug.
#[cfg(feature = "enabled")]
#[must_use]
pub fn is(bug: Bug) -> bool {
    use std::sync::atomic::{AtomicUsize, Ordering};

    // Not a `OnceLock`: a simulated thread must not block on another outside the scheduler.
    static ACTIVE: AtomicUsize = AtomicUsize::new(UNREAD);
    const UNREAD: usize = usize::MAX;
    const NONE: usize = Bug::ALL.len();

    if ACTIVE.load(Ordering::Relaxed) == UNREAD {
        let name = std::env::var("WAL_MUTANT").unwrap_or_default();
        let named = Bug::ALL.into_iter().find(|bug| bug.name() == name);
        assert!(named.is_some() || name.is_empty(), "unknown WAL_MUTANT");
        ACTIVE.store(named.map_or(NONE, |bug| bug as usize), Ordering::Relaxed);
    }
    ACTIVE.load(Ordering::Relaxed) == bug as usize
}
