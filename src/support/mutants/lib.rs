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
//! Four candidates are omitted because a second safeguard masks them: applying an entry before the
//! local log has it (checkpoints wait for the log), a leader that executes before it has applied
//! earlier entries (the fence and the lease), a probe that ignores the votes (the lease), and not
//! comparing a received snapshot with its announced hash (each page is compared). No test shows
//! that those safeguards suffice.

#[cfg(all(feature = "enabled", not(debug_assertions)))]
compile_error!("injected bugs must not be compiled into a release build; remove the feature");

/// Whether the bugs are compiled into this build.
pub const IS_ENABLED: bool = cfg!(feature = "enabled");

/// A bug that can be injected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Bug {
    /// The Raft log acknowledges entries that are written but not yet synced.
    AckBeforeSync,
    /// The Raft log acknowledges entries that are queued but not yet written.
    AckBeforeWrite,
    /// A vote is granted before it is durable.
    VoteNotSynced,
    /// The log directory is not synced after a new segment is created.
    DirectoryNotSynced,
    /// Recovery treats a corrupt record in the middle of the log as a torn tail and truncates
    /// there.
    TruncateAtFirstCorruption,
    /// A segment's file name is not checked against its header.
    SegmentNameTrusted,
    /// The Raft log keeps accepting writes after a write has failed.
    WriteFailureIgnored,
    /// The checkpoint record omits its overlay, although the main file still lacks those pages.
    RecordBeforePages,
    /// A checkpoint copies frames that the durable checkpoint record does not cover.
    PagesBeforeRecord,
    /// The WAL is restarted while the durable checkpoint record still depends on it.
    RestartBeforeRecord,
    /// An installation truncates the snapshot spool before the copied pages are durable.
    SpoolTruncatedBeforeSync,
    /// A backup includes the pages that an unfinished load has appended.
    TrailingPagesBackedUp,
    /// The log is purged up to the applied index instead of the checkpoint record's index.
    PurgedBeforeRecord,
    /// The checkpoint lock is not held, so other processes can run checkpoints.
    CheckpointerNotExcluded,
    /// A transaction is written to the WAL file before the commit decision.
    PublishedUndecided,
    /// Frames from an earlier WAL generation are accepted as valid.
    SaltIgnored,
    /// The decoder accepts a delta that contains the lock-byte page.
    LockBytePageAccepted,
    /// A follower's database does not shrink when the leader's does.
    NotShrunk,
    /// Capture includes stale frames after the commit frame, left by a rolled-back savepoint.
    RolledBackCaptured,
    /// The leader publishes a transaction that the cluster has rejected.
    RejectedPublished,
    /// The page hashes of a discarded transaction are kept.
    DiscardedHashesLeft,
    /// A result does not wait for the pending commit whose page it has read.
    PendingReadUnmarked,
    /// SQLite's cache hides that a transaction reads a page of a pending commit.
    PendingPageCached,
    /// SQLite's cache keeps the pages of a dropped commit.
    DroppedPageCached,
    /// A commit that changes the schema or `user_version` is not exclusive.
    HeaderChangePends,
    /// A commit that shrinks the database is not exclusive.
    ShrinkingCommitPends,
    /// A commit of several chunks is not exclusive.
    LargeCommitPends,
    /// A commit that changes the settings is not exclusive.
    SettingsChangePends,
    /// A mount or a load gets the write lock while commits are pending.
    LockGrantedEarly,
    /// The retry of a pending write runs again.
    PendingKeyIgnored,
    /// The commits after a discarded one stay pending.
    SuccessorsKept,
    /// A batch that writes nothing replies before the commits that it has seen are decided.
    UnwrittenBatchNotHeld,
    /// A decided commit is not published while a later statement runs.
    DecidedCommitWaits,
    /// A delta that was executed on a different database state is applied.
    FenceIgnored,
    /// A follower uses its own progress instead of the leader's read index.
    LocalReadIndex,
    /// The leader returns a read index without confirming its leadership with a quorum.
    ReadIndexUnconfirmed,
    /// An acknowledgement confirms every append up to the same log index, even those sent later.
    AcknowledgedByIndex,
    /// A probe asks one peer too few.
    ProbeOfMinority,
    /// A linearizable read does not wait until the read index is applied.
    ReadIndexNotAwaited,
    /// The lease of a partitioned leader never expires.
    LeaseNeverExpires,
    /// A node that lost its disk rejoins under its old Raft id.
    RaftIdReused,
    /// The database hash is an XOR of CRCs, in which errors can cancel out.
    HashOfChecksums,
    /// A write whose outcome is unknown is reported as not committed.
    UnknownReportedAsRejected,
    /// The leader replies to a batch that changed no pages without confirming its leadership.
    EmptyBatchUnconfirmed,
    /// The checksum of a transport frame is not verified.
    FrameChecksumIgnored,
    /// After the server has rolled a transaction back, its later statements run in autocommit mode.
    AbortedTransactionContinues,
    /// A demoted transaction takes the write lock again although others have committed meanwhile.
    StaleTransactionResumed,
    /// A resent COMMIT is reported as rolled back without consulting the reply cache.
    CommitRetryNotResolved,
    /// The replay of a concurrent transaction ignores how many rows a statement has changed.
    RowCountNotCompared,
    /// A COMMIT that meets a conflict leaves no entry in the reply cache.
    ConflictNotStored,
    /// A concurrent transaction runs although the reply cache may have forgotten its commit.
    ExpiredTransactionRuns,
    /// A write that fails in a way that SQLite has not foreseen keeps the rows that it has changed.
    FailedWriteKept,
    /// A write that exceeds the limit of a function stops between two indexes.
    LimitKeepsHalfWrite,
    /// The writer keeps a parsed schema that was never committed.
    UncommittedSchemaKept,
    /// A rollback to a savepoint keeps the row changes that were captured since the savepoint.
    RolledBackRowsPublished,
    /// The change feed delivers the row changes of a delta that the fence rejected.
    RejectedRowsDelivered,
    /// The change feed skips commits that were purged from the log, instead of failing.
    FeedGapIgnored,
    /// The database stays in use after it has failed to write a committed transaction.
    FailedCommitNotLatched,
    /// The leader commits a mount's pages although they were made on an earlier state.
    MountBaseIgnored,
    /// A mount's resent commit is judged without consulting the reply cache.
    MountRetryNotResolved,
    /// Waking a database re-creates a missing replica directory under its old Raft ID.
    MissingReplicaRecreated,
    /// A database's UUID is derived from its name, so a re-created database accepts old tokens.
    DatabaseUuidReused,
    /// A database that slept while one of its nodes was down is not woken when that node returns.
    LaggingReplicaForgotten,
    /// An answer that the leader gives in place of a peer confirms a linearizable read.
    LocalAnswerConfirmsRead,
    /// A follower grants votes although the heartbeats of its leader's host arrive.
    QuietFollowerVotes,
    /// A corrupt prefix of the log is discarded although the checkpoint record does not cover it.
    NeededPrefixDiscarded,
    /// The status counts a missing or incomplete replica of a named database as complete.
    LostReplicaCounted,
    /// The status ignores the unarchived commits of the named databases and their catalog.
    UnarchivedCommitsIgnored,
    /// The status omits a hung, slow or full disk.
    DiskProblemIgnored,
    /// A replica that was killed takes its last commit for undecided.
    CommitHintIgnored,
    /// A leader that has purged its log is followed, whatever its history.
    PurgedHistoryTrusted,
    /// A leader that does not respond to the comparison of histories is followed.
    SilentLeaderTrusted,
    /// A recovery takes the copy with the higher index, if it has forgotten the other's commit.
    ForgottenCommitTrusted,
    /// A recovery compares the index of a database file, which is only a lower bound.
    FileRankedByIndex,
    /// A replica that an open peer awaits may not exceed the limit, so full nodes deadlock.
    ReserveWithheld,
    /// A replica that fails while it closes counts as clean.
    FailedCloseIgnored,
    /// A replica that closes because it has failed counts as intact.
    FailedReplicaTrusted,
}

impl Bug {
    /// Every bug, in declaration order.
    pub const ALL: [Self; 77] = [
        Self::AckBeforeSync,
        Self::AckBeforeWrite,
        Self::VoteNotSynced,
        Self::DirectoryNotSynced,
        Self::TruncateAtFirstCorruption,
        Self::SegmentNameTrusted,
        Self::WriteFailureIgnored,
        Self::RecordBeforePages,
        Self::PagesBeforeRecord,
        Self::RestartBeforeRecord,
        Self::SpoolTruncatedBeforeSync,
        Self::TrailingPagesBackedUp,
        Self::PurgedBeforeRecord,
        Self::CheckpointerNotExcluded,
        Self::PublishedUndecided,
        Self::SaltIgnored,
        Self::LockBytePageAccepted,
        Self::NotShrunk,
        Self::RolledBackCaptured,
        Self::RejectedPublished,
        Self::DiscardedHashesLeft,
        Self::PendingReadUnmarked,
        Self::PendingPageCached,
        Self::DroppedPageCached,
        Self::HeaderChangePends,
        Self::ShrinkingCommitPends,
        Self::LargeCommitPends,
        Self::SettingsChangePends,
        Self::LockGrantedEarly,
        Self::PendingKeyIgnored,
        Self::SuccessorsKept,
        Self::UnwrittenBatchNotHeld,
        Self::DecidedCommitWaits,
        Self::FenceIgnored,
        Self::LocalReadIndex,
        Self::ReadIndexUnconfirmed,
        Self::AcknowledgedByIndex,
        Self::ProbeOfMinority,
        Self::ReadIndexNotAwaited,
        Self::LeaseNeverExpires,
        Self::RaftIdReused,
        Self::HashOfChecksums,
        Self::UnknownReportedAsRejected,
        Self::EmptyBatchUnconfirmed,
        Self::FrameChecksumIgnored,
        Self::AbortedTransactionContinues,
        Self::StaleTransactionResumed,
        Self::CommitRetryNotResolved,
        Self::RowCountNotCompared,
        Self::ConflictNotStored,
        Self::ExpiredTransactionRuns,
        Self::FailedWriteKept,
        Self::LimitKeepsHalfWrite,
        Self::UncommittedSchemaKept,
        Self::RolledBackRowsPublished,
        Self::RejectedRowsDelivered,
        Self::FeedGapIgnored,
        Self::FailedCommitNotLatched,
        Self::MountBaseIgnored,
        Self::MountRetryNotResolved,
        Self::MissingReplicaRecreated,
        Self::DatabaseUuidReused,
        Self::LaggingReplicaForgotten,
        Self::LocalAnswerConfirmsRead,
        Self::QuietFollowerVotes,
        Self::NeededPrefixDiscarded,
        Self::LostReplicaCounted,
        Self::UnarchivedCommitsIgnored,
        Self::DiskProblemIgnored,
        Self::CommitHintIgnored,
        Self::PurgedHistoryTrusted,
        Self::SilentLeaderTrusted,
        Self::ForgottenCommitTrusted,
        Self::FileRankedByIndex,
        Self::ReserveWithheld,
        Self::FailedCloseIgnored,
        Self::FailedReplicaTrusted,
    ];

    /// Returns the test that detects this bug: the test binary and a substring of the test name.
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "a table with a row for each bug")]
    pub const fn detected_by(self) -> (&'static str, &'static str) {
        match self {
            Self::AckBeforeSync
            | Self::AckBeforeWrite
            | Self::VoteNotSynced
            | Self::DirectoryNotSynced => ("layers", "log_crash::power_loss_at_any_call"),
            Self::TruncateAtFirstCorruption => ("layers", "log::mid_log_corruption_is_rejected"),
            Self::SegmentNameTrusted => ("layers", "log::misnamed_segment_is_rejected"),
            Self::WriteFailureIgnored => ("layers", "log_crash::any_io_error_latches"),
            Self::RecordBeforePages
            | Self::PagesBeforeRecord
            | Self::RestartBeforeRecord
            | Self::SpoolTruncatedBeforeSync => ("crashes", "crash_at_any_call"),
            Self::TrailingPagesBackedUp => ("process", "unfinished_load_is_invisible"),
            Self::PurgedBeforeRecord => ("process", "kill::log_retains_entries_after"),
            Self::CheckpointerNotExcluded => ("layers", "not_write_or_checkpoint"),
            Self::PublishedUndecided => ("layers", "invisible_until_gate_releases_it"),
            Self::SaltIgnored => ("layers", "stale_salt_ends_restarted_wal"),
            Self::LockBytePageAccepted => ("layers", "lock_byte_page_are_rejected"),
            Self::NotShrunk => ("layers", "shrinks_with_its_leader"),
            Self::RolledBackCaptured => ("layers", "frames_of_a_rolled_back_savepoint"),
            Self::RejectedPublished => ("cluster", "discarded_by_new_leader_data"),
            Self::DiscardedHashesLeft => ("layers", "connection_is_usable_after_discard"),
            Self::PendingReadUnmarked | Self::PendingPageCached => {
                ("cluster", "pipeline::read_waits_for_its_pages")
            }
            Self::DroppedPageCached => ("layers", "workspace::random_decisions"),
            Self::HeaderChangePends | Self::ShrinkingCommitPends => {
                ("layers", "workspace::exclusive_commits")
            }
            Self::LargeCommitPends => ("cluster", "pipeline::large_commit_is_exclusive"),
            Self::SettingsChangePends => ("cluster", "pipeline::setting_is_exclusive"),
            Self::LockGrantedEarly => ("cluster", "pipeline::load_waits"),
            Self::PendingKeyIgnored => ("cluster", "pipeline::retry_of_a_pending_write"),
            Self::SuccessorsKept => ("wallaby_store", "discard_drops_all_later"),
            Self::UnwrittenBatchNotHeld => ("cluster", "pipeline::unwritten_batch_waits"),
            Self::DecidedCommitWaits => ("cluster", "pipeline::slow_statement_delays_no"),
            Self::FenceIgnored => ("cluster", "fence::"),
            Self::LocalReadIndex | Self::ReadIndexNotAwaited => {
                ("cluster", "read_waits_for_slow_apply")
            }
            Self::ReadIndexUnconfirmed | Self::LeaseNeverExpires => {
                ("cluster", "isolated_leader_stops_serving_reads")
            }
            Self::AcknowledgedByIndex => ("cluster", "earlier_ack_does_not_confirm_read"),
            Self::ProbeOfMinority => ("cluster", "read_needs_any_majority"),
            Self::RaftIdReused => ("cluster", "formation::wiped_node_rejoins"),
            Self::HashOfChecksums => ("layers", "database_hash_detects_checksum_collisions"),
            Self::UnknownReportedAsRejected => ("cluster", "discarded_by_higher_term"),
            Self::EmptyBatchUnconfirmed => ("cluster", "does_not_acknowledge_empty_batch"),
            Self::FrameChecksumIgnored => ("layers", "flipped_or_truncated_frame_is_detected"),
            Self::AbortedTransactionContinues => {
                ("cluster", "aborted_transaction_rejects_statements")
            }
            Self::StaleTransactionResumed => ("cluster", "demoted_transaction_cannot_overwrite"),
            Self::CommitRetryNotResolved => ("cluster", "commit_retry_survives_failover"),
            Self::RowCountNotCompared => ("cluster", "changed_results_are_conflicts"),
            Self::ConflictNotStored => ("cluster", "conflict_is_final"),
            Self::ExpiredTransactionRuns => ("cluster", "forgotten_commit_never_runs_again"),
            Self::FailedWriteKept => ("layers", "error_in_an_index_expression"),
            Self::LimitKeepsHalfWrite => ("layers", "exceeded_limit_leaves_no_part_of_a_write"),
            Self::UncommittedSchemaKept => ("layers", "work_without_effect_changes_no_plan"),
            Self::RolledBackRowsPublished => ("cluster", "rolled_back_rows_are_not_delivered"),
            Self::RejectedRowsDelivered => ("cluster", "rejected_delta_is_not_delivered"),
            Self::FeedGapIgnored => ("cluster", "purged_position_is_gone"),
            Self::FailedCommitNotLatched => ("layers", "panic_in_gate_latches_database"),
            Self::MountBaseIgnored => ("process", "mount::stale_commit_is_rejected"),
            Self::MountRetryNotResolved => ("process", "mount::resent_commit_applies_once"),
            Self::MissingReplicaRecreated => ("process", "missing_replica_does_not_vote"),
            Self::DatabaseUuidReused => ("process", "reused_name_is_another_database"),
            Self::LaggingReplicaForgotten => ("process", "returning_node_catches_up_unasked"),
            Self::LocalAnswerConfirmsRead => ("process", "isolated_quiet_leader_confirms_no_read"),
            Self::QuietFollowerVotes => ("process", "cut_link_deposes_no_quiet_leader"),
            Self::NeededPrefixDiscarded => ("layers", "prefix_after_checkpoint_is_kept"),
            Self::LostReplicaCounted => ("wallaby_host", "only_complete_replicas_carry"),
            Self::UnarchivedCommitsIgnored => ("wallaby_host", "archive_must_have_the_due"),
            Self::ReserveWithheld | Self::FailedCloseIgnored | Self::FailedReplicaTrusted => {
                ("wallaby_host", "model_keeps_its_invariants")
            }
            Self::ForgottenCommitTrusted | Self::FileRankedByIndex => {
                ("wallaby_host", "copy_that_is_ahead_has_every")
            }
            Self::DiskProblemIgnored => ("nightly", "drill::promises_hold_with_hung_disk"),
            Self::CommitHintIgnored => ("process", "killed_node_keeps_its_only_newer_commit"),
            Self::PurgedHistoryTrusted => ("process", "purged_log_does_not_hide"),
            Self::SilentLeaderTrusted => ("process", "new_addresses_do_not_hide"),
        }
    }

    /// The value of `WAL_MUTANT` that activates this bug.
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

/// Returns whether this bug is active, which is always `false` without the `enabled` feature.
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
