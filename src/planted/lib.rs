//! Mistakes that can be put back, to see which test convicts them.
//!
//! A test proves something only if it fails when the thing it guards is broken. Each [`Bug`] is a
//! mistake that this program, or one like it, could really have: `planted::is(Bug::...)` stands in
//! the code where it would be made. In a debug build the environment variable `WAL_PLANTED` names
//! the one that is made; in a release that is the constant `false` and nothing of it is left in the
//! program. `cargo run -p check --bin planted` tries them all on the tests that
//! [`Bug::convicted_by`] names.
//!
//! Not planted are three whose tests did not convict them, as other guards stand behind: an entry
//! that takes effect before this node's log has it (checkpoints wait for the log), a leader that
//! executes before it has applied what came before it (the fence, the lease), and a received
//! database that is not compared with the announced hash (its pages are). That these guards
//! suffice is argued, not shown.

use std::sync::atomic::{AtomicU8, Ordering};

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
    pub const fn convicted_by(self) -> (&'static str, &'static str) {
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

    /// What `WAL_PLANTED` calls it.
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

/// Whether this mistake is to be made.
#[inline]
#[must_use]
pub fn is(bug: Bug) -> bool {
    cfg!(debug_assertions) && chosen() == bug as u8
}

/// The number of the bug that `WAL_PLANTED` names. Every page and every frame asks, so the variable
/// is read once.
#[inline]
fn chosen() -> u8 {
    static CHOSEN: AtomicU8 = AtomicU8::new(UNREAD);
    let chosen = CHOSEN.load(Ordering::Relaxed);
    if chosen != UNREAD {
        return chosen;
    }
    let chosen = named();
    CHOSEN.store(chosen, Ordering::Relaxed);
    chosen
}

#[cold]
fn named() -> u8 {
    let name = std::env::var("WAL_PLANTED").unwrap_or_default();
    if name.is_empty() {
        return NONE;
    }
    let bug = Bug::ALL.into_iter().find(|bug| bug.name() == name);
    bug.expect("WAL_PLANTED names a bug that can be planted") as u8
}

const UNREAD: u8 = u8::MAX;
const NONE: u8 = u8::MAX - 1;
