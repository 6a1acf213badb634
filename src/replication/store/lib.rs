//! The local copy of the database: the leader's write path, applying committed entries, and
//! recovery.
//!
//! `write` queues a write and adds it to a batch, and `writer_thread` executes the batch. `commit`
//! proposes the changed pages to Raft. Once the entry is committed, `apply` has `writer_thread`
//! publish the transaction on the leader, and inject it on followers.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `open` | builds the parts, and holds the handles to them |
//! | `write` | the write queue, group commit, and fairness between clients |
//! | `transaction` | interactive transactions and their limits |
//! | `writer_thread` | all writes to the database, including checkpoints |
//! | `commit` | proposes the leader's commits, and tracks their outcomes |
//! | `apply` | applies committed entries, and detects divergence |
//! | `reply_cache` | cached replies for idempotency keys |
//! | `settings` | the replicated settings, and commit timestamps |
//! | `snapshot` | reads and receives snapshots |
//! | `recovery` | recovers after a crash, or rebuilds the replica from its peers |
//! | `repair` | repairs corrupt pages, and verifies a closed replica |
//! | `disk` | limits on disk space, and the detection of a hung disk |
//! | `data_dir` | the node's identity, its list of members, and its temporary files |
//!
//! Invariants:
//! * Only `apply` decides the outcome of a proposal, except when an append is definitely rejected
//!   or the node shuts down.
//! * Only the writer thread modifies the database.
//! * Any failure after the quorum's decision fails the replica. Reopening recovers it from
//!   the log.

pub mod apply;
pub mod commit;
pub mod data_dir;
pub mod disk;
pub mod open;
pub mod recovery;
pub mod repair;
pub mod reply_cache;
pub mod settings;
pub mod snapshot;
pub mod transaction;
pub mod write;
pub mod writer_thread;
