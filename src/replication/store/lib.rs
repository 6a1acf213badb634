//! The local copy of the database: the leader's write path, applying committed entries, and
//! recovery.
//!
//! `write` queues a write and adds it to a batch, and `writer_thread` executes the batch. `gate`
//! captures the changed pages in xSync and passes them to `proposer`. Once the entry is committed,
//! `apply` has `writer_thread` publish the transaction on the leader, and inject it on followers.
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `open` | building the parts, and the handles to them |
//! | `transaction`, `transactions`, `hold_timer` | interactive transactions and their limits |
//! | `write`, `group_commit`, `waiters` | write queue, batching and results |
//! | `fairness` | sharing the writer and the read connections between clients |
//! | `hold_timer` | how long a transaction may keep other writers waiting |
//! | `writer_thread`, `watches` | all database writes, including checkpoints |
//! | `gate`, `proposer`, `in_flight`, `promise` | proposing commits, and their outcomes |
//! | `apply`, `applied_state`, `chunks` | applying committed entries |
//! | `split` | dividing a commit into deltas |
//! | `hash_chain`, `rebuild` | detecting divergence; rebuilding a node from its peers |
//! | `repair`, `repair_task`, `page_history` | repairing corrupt pages |
//! | `scrub_files` | verifying a closed replica; recording scrubs and their findings |
//! | `snapshot`, `manifest`, `spool`, `received_snapshot` | reading and receiving snapshots |
//! | `upload`, `scratch` | uploads and temporary files |
//! | `disk_space`, `reservation`, `purge_requests` | disk space limits |
//! | `disk_watch`, `watched_files` | detecting a hung disk |
//! | `directory_probe` | noticing a data directory that is gone or read-only |
//! | `data_dir`, `identity`, `members` | node identity and membership |
//! | `recovery`, `redo_start`, `replay`, `commit_hint` | crash recovery |
//! | `reply_cache` | cached replies for idempotency keys |
//! | `commit_clock`, `settings` | commit timestamps and replicated settings |
//! | `stages`, `traced` | write metrics and tracing |
//!
//! Invariants:
//! * Only `apply` decides the outcome of a proposal, except when an append is definitely rejected
//!   or the node shuts down.
//! * Only the writer thread modifies the database.
//! * Any failure after the quorum's decision fails the replica. Reopening recovers it from
//!   the log.

pub mod applied_state;
pub mod apply;
mod chunks;
mod commit_clock;
mod commit_hint;
pub mod data_dir;
pub mod directory_probe;
pub mod disk_space;
pub mod disk_watch;
mod fairness;
pub mod gate;
mod group_commit;
pub mod hash_chain;
pub mod hold_timer;
pub mod identity;
pub mod in_flight;
pub mod manifest;
pub mod member_list;
pub mod members;
pub mod open;
mod page_history;
mod promise;
pub mod proposer;
mod purge_requests;
pub mod rebuild;
pub mod received_snapshot;
pub mod recovery;
mod redo_start;
pub mod repair;
pub mod repair_task;
pub mod replay;
pub mod reply_cache;
pub mod reservation;
pub mod scratch;
pub mod scrub_files;
pub mod settings;
pub mod snapshot;
mod split;
pub mod spool;
pub mod stages;
pub mod traced;
pub mod transaction;
pub mod transactions;
pub mod upload;
mod waiters;
mod watched_files;
pub mod watches;
pub mod write;
pub mod writer_thread;
