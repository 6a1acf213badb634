//! Event counters, cumulative since the process started.
//!
//! The `counted!` macro declares a set of counters as an enum. Each variant specifies its map and
//! name in `/debug/vars`, using rqlite's names where rqlite has the same counter. The variant's doc
//! comment is the metric's help text.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

/// An enum whose variants are counters. Implemented by `counted!`.
pub trait Counted: Copy + 'static {
    /// The map, name and help text of each counter, in variant order.
    const NAMES: &'static [(&'static str, &'static str, &'static str)];

    /// The counter's index in [`Counted::NAMES`].
    fn index(self) -> usize;
}

/// The atomic values of all counters of one enum.
#[derive(Debug)]
pub struct Counters<C> {
    counts: Box<[AtomicU64]>,
    of: PhantomData<fn(C)>,
}

/// A counter's name and current value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Count {
    /// The `/debug/vars` map that contains the counter.
    pub map: &'static str,
    /// The counter's name within the map.
    pub name: &'static str,
    /// The metric's help text.
    pub about: &'static str,
    /// The current value.
    pub value: u64,
}

impl<C: Counted> Counters<C> {
    /// Increments a counter by one.
    pub fn count(&self, what: C) {
        self.add(what, 1);
    }

    /// Increments a counter by `times`.
    pub fn add(&self, what: C, times: u64) {
        // Relaxed, because counters do not synchronize other memory.
        self.counts[what.index()].fetch_add(times, Ordering::Relaxed);
    }

    /// Returns the current value of a counter.
    pub fn get(&self, what: C) -> u64 {
        self.counts[what.index()].load(Ordering::Relaxed)
    }

    /// Returns the current values of all counters.
    #[must_use]
    pub fn all(&self) -> Vec<Count> {
        let named = C::NAMES.iter().zip(&self.counts);
        named
            .map(|(&(map, name, about), value)| Count {
                map,
                name,
                about,
                value: value.load(Ordering::Relaxed),
            })
            .collect()
    }
}

impl<C: Counted> Default for Counters<C> {
    fn default() -> Self {
        Self {
            counts: C::NAMES.iter().map(|_| AtomicU64::new(0)).collect(),
            of: PhantomData,
        }
    }
}

/// Declares an enum of counters. Each entry is a doc comment, which becomes the metric's help text,
/// followed by `Variant = ("map", "name")`.
#[macro_export]
macro_rules! counted {
    (
        $(#[$about:meta])* $vis:vis enum $name:ident {
            $($(#[doc = $about_one:literal])+ $variant:ident = ($map:literal, $shown:literal),)*
        }
    ) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        $vis enum $name {
            $($(#[doc = $about_one])+ $variant,)*
        }

        impl $crate::status::counters::Counted for $name {
            const NAMES: &'static [(&'static str, &'static str, &'static str)] =
                &[$(($map, $shown, concat!($($about_one),+)),)*];

            fn index(self) -> usize {
                self as usize
            }
        }
    };
}

counted! {
    /// The counters of a node.
    pub enum NodeCounter {
        /// Automatic backups uploaded successfully.
        UploadsDone = ("uploader", "num_uploads_ok"),
        /// Automatic backups that failed.
        UploadsFailed = ("uploader", "num_uploads_fail"),
        /// Automatic backups skipped because the database had not changed.
        UploadsSkipped = ("uploader", "num_uploads_skipped"),
        /// Automatic backups skipped because a previous leader had already uploaded them.
        UploadsKnown = ("uploader", "num_uploads_skipped_id"),
        /// Log batches that this node uploaded to the archive.
        ArchivedBatches = ("archive", "batches"),
        /// Total bytes of log batches uploaded to the archive.
        ArchivedBytes = ("archive", "bytes"),
        /// Failed uploads to the archive's object store.
        ArchiveFailures = ("archive", "failures"),
        /// Archive gaps caused by the log being purged before it was archived.
        ArchiveGaps = ("archive", "holes"),
        /// Successful verification restores from the archive.
        ArchiveVerifications = ("archive", "proofs"),
        /// Failed verification restores from the archive.
        ArchiveVerificationsFailed = ("archive", "proofs_failed"),
        /// Runs of PRAGMA optimize triggered by `--auto-optimize-int`.
        AutoOptimizes = ("store", "num_auto_optimizes"),
        /// Failed runs of PRAGMA optimize triggered by `--auto-optimize-int`.
        AutoOptimizesFailed = ("store", "num_auto_optimizes_failed"),
        /// ReadIndex rounds in which this node confirmed its leadership with a quorum.
        ReadIndexRounds = ("store", "read_index_rounds"),
        /// ReadIndex requests sent to the leader; concurrent reads share one request.
        ReadIndexRequests = ("store", "read_index_questions"),
        /// Runs of VACUUM triggered by `--auto-vacuum-int`.
        AutoVacuums = ("store", "num_auto_vacuums"),
        /// Failed runs of VACUUM triggered by `--auto-vacuum-int`.
        AutoVacuumsFailed = ("store", "num_auto_vacuums_failed"),
        /// Checkpoints that copied the whole WAL into the database file.
        Checkpoints = ("db", "checkpoints"),
        /// Incremental checkpoint steps that copied part of the WAL into the database file.
        CheckpointChunks = ("db", "checkpoint_pieces"),
        /// Checkpoints that a reader or a snapshot transfer prevented from completing.
        CheckpointsIncomplete = ("db", "checkpoints_incomplete"),
        /// Changes of the leader or its term observed by this node.
        LeaderChanges = ("store", "leader_changes_observed"),
        /// Snapshots installed because this node was too far behind the leader's log.
        SnapshotsInstalled = ("store", "num_restores"),
        /// Times that the database was recovered and reopened after a failure.
        Reopenings = ("store", "reopenings"),
        /// Times that this node opened a replica of a named database or of the catalog.
        Wakes = ("store", "wakes"),
        /// Checkpoint records written durably, the equivalent of rqlite's snapshots.
        CheckpointRecords = ("store", "num_snapshots"),
        /// Nodes that this node added to the cluster as leader.
        Joins = ("store", "num_joins"),
        /// Join requests from nodes that were already members.
        JoinsIgnored = ("store", "num_ignored_joins"),
        /// Members replaced because a node with the same name rejoined without its data or at
        /// another address.
        RemovedBeforeJoins = ("store", "num_removed_before_joins"),
        /// Unreachable members that this node removed automatically as leader.
        Reaped = ("store", "nodes_reaped_ok"),
        /// Failed attempts to remove an unreachable member automatically.
        ReapsFailed = ("store", "nodes_reaped_failed"),
        /// Execute requests forwarded to this node.
        ExecutesReceived = ("cluster", "num_execute_req"),
        /// Query requests forwarded to this node.
        QueriesReceived = ("cluster", "num_query_req"),
        /// Unified read/write requests forwarded to this node.
        RequestsReceived = ("cluster", "num_request_req"),
        /// Join requests received from other nodes.
        JoinsReceived = ("cluster", "num_join_req"),
        /// Requests from other nodes for this node's identity.
        GreetingsReceived = ("cluster", "num_get_node_api_req"),
        /// Committed deltas; each holds the page changes of a write batch, or one chunk of them.
        Deltas = ("replication", "deltas"),
        /// Pages changed by committed deltas.
        DeltaPages = ("replication", "pages"),
        /// Total uncompressed bytes of the pages changed by committed deltas.
        DeltaImageBytes = ("replication", "page_bytes"),
        /// Total bytes of page data in committed deltas, after diffing or compression.
        DeltaStoredBytes = ("replication", "stored_bytes"),
        /// Total bytes of committed deltas, including headers and page tables.
        DeltaBytes = ("replication", "delta_bytes"),
        /// Commits that this node proposed while an earlier one still waited for its quorum.
        CommitsPipelined = ("replication", "pipelined_commits"),
        /// Commits that kept the writer waiting for their quorum: large ones, changes of the schema
        /// or the settings, those of mounts, and all while memory or disk space is scarce.
        CommitsExclusive = ("replication", "exclusive_commits"),
        /// Commits that this node gave up with an unknown outcome, usually in a change of leader.
        CommitsDropped = ("replication", "dropped_commits"),
        /// Times that this node gave up commits with an unknown outcome.
        QueuesDropped = ("replication", "dropped_queues"),
        /// Times that this node gave up commits after those directly ahead of them had committed.
        QueuesPartlyDropped = ("replication", "partly_dropped_queues"),
        /// Total bytes of log entries sent to other nodes, before encryption.
        AppendBytesSent = ("replication", "bytes_sent"),
        /// Snapshot pages sent to other nodes.
        PagesSent = ("snapshots", "pages_sent"),
        /// Snapshot pages not sent because the receiver already had them.
        PagesSkipped = ("snapshots", "pages_skipped"),
        /// Snapshot pages received from the leader.
        PagesReceived = ("snapshots", "pages_received"),
        /// Total compressed bytes of snapshot pages sent.
        SnapshotBytesSent = ("snapshots", "bytes_sent"),
        /// Total compressed bytes of snapshot pages received.
        SnapshotBytesReceived = ("snapshots", "bytes_received"),
        /// Snapshot transfers, sent or received, that reused pages from an interrupted transfer or
        /// from a database that was moved aside.
        TransfersResumed = ("snapshots", "transfers_resumed"),
        /// Interactive transactions and streamed cursors that this node has opened.
        TransactionsBegun = ("transactions", "begun"),
        /// Interactive transactions that were committed, and streamed cursors that were completed.
        TransactionsCommitted = ("transactions", "committed"),
        /// Interactive transactions that their clients rolled back.
        TransactionsRolledBack = ("transactions", "rolled_back"),
        /// Interactive transactions that the server ended: by a limit, a cancellation or a failure.
        TransactionsAborted = ("transactions", "aborted"),
        /// Interactive transactions that the server rolled back because they exceeded a time limit.
        TransactionTimeouts = ("transactions", "timeouts"),
        /// Idle transactions that had only read, and gave up the write lock to waiting writers.
        TransactionsDemoted = ("transactions", "demoted"),
        /// Concurrent transactions that clients have begun at this node.
        TransactionsConcurrent = ("transactions", "concurrent"),
        /// Concurrent transactions that failed because another commit had changed their results.
        TransactionConflicts = ("transactions", "conflicts"),
        /// Concurrent transactions that took the write lock.
        TransactionFallbacks = ("transactions", "fallbacks"),
        /// Execute requests forwarded to the leader.
        RemoteExecutions = ("proxy", "remote_executions"),
        /// Forwarded execute requests that failed.
        RemoteExecutionsFailed = ("proxy", "remote_executions_failed"),
        /// Query requests forwarded to the leader.
        RemoteQueries = ("proxy", "remote_queries"),
        /// Forwarded query requests that failed.
        RemoteQueriesFailed = ("proxy", "remote_queries_failed"),
        /// Unified read/write requests forwarded to the leader.
        RemoteRequests = ("proxy", "remote_requests"),
        /// Forwarded unified read/write requests that failed.
        RemoteRequestsFailed = ("proxy", "remote_requests_failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_independent() {
        let counters = Counters::<NodeCounter>::default();
        counters.count(NodeCounter::Joins);
        counters.add(NodeCounter::RemoteRequestsFailed, 3);
        for count in counters.all() {
            let expected = match (count.map, count.name) {
                ("store", "num_joins") => 1,
                ("proxy", "remote_requests_failed") => 3,
                _ => 0,
            };
            assert_eq!(count.value, expected, "{count:?}");
        }
    }

    #[test]
    fn counter_names_are_unique() {
        let shown = NodeCounter::NAMES.iter();
        let mut names: Vec<_> = shown.map(|&(map, name, _)| (map, name)).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), NodeCounter::NAMES.len());
    }
}
