//! The local copy of the database: the leader's write path, applying committed entries, and
//! recovery.
//!
//! `write` queues a write and adds it to a batch, and `writer_thread` executes the batch. `gate`
//! captures the changed pages in xSync and passes them to `proposer`. Once the entry is committed,
//! `apply` releases the transaction on the leader and has `writer_thread` inject it on followers.
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `write`, `group_commit`, `waiters` | write queue, batching and results |
//! | `fairness` | sharing the writer and the read connections between clients |
//! | `writer_thread`, `watches` | all database writes, including checkpoints |
//! | `gate`, `in_flight`, `proposer` | proposing a batch and waiting for its outcome |
//! | `apply`, `applied_state`, `chunks` | applying committed entries |
//! | `split` | dividing a commit into deltas |
//! | `hash_chain`, `rebuild` | detecting divergence; rebuilding a node from its peers |
//! | `repair`, `repair_task`, `page_history` | repairing corrupt pages |
//! | `snapshot`, `manifest`, `spool`, `received_snapshot` | reading and receiving snapshots |
//! | `upload`, `scratch` | uploads and temporary files |
//! | `disk_space`, `reservation`, `purge_requests` | disk space limits |
//! | `disk_watch`, `watched_files` | detecting a hung disk |
//! | `data_dir`, `identity`, `members` | node identity and membership |
//! | `recovery`, `redo_start`, `replay` | crash recovery |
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

pub(crate) mod applied_state;
pub(crate) mod apply;
pub(crate) mod chunks;
pub(crate) mod commit_clock;
pub(crate) mod data_dir;
pub(crate) mod disk_space;
pub(crate) mod disk_watch;
mod fairness;
pub(crate) mod gate;
pub(crate) mod group_commit;
pub(crate) mod hash_chain;
pub(crate) mod identity;
pub(crate) mod in_flight;
pub(crate) mod manifest;
pub(crate) mod member_list;
pub(crate) mod members;
pub(crate) mod mounts;
pub(crate) mod page_history;
pub(crate) mod proposer;
pub(crate) mod purge_requests;
pub(crate) mod rebuild;
pub(crate) mod received_snapshot;
pub(crate) mod recovery;
pub(crate) mod redo_start;
pub(crate) mod repair;
pub(crate) mod repair_task;
pub(crate) mod replay;
pub(crate) mod reply_cache;
pub(crate) mod reservation;
pub(crate) mod scratch;
pub(crate) mod settings;
pub(crate) mod snapshot;
mod split;
pub(crate) mod spool;
pub(crate) mod stages;
pub(crate) mod traced;
pub(crate) mod transaction;
pub(crate) mod transactions;
pub(crate) mod upload;
pub(crate) mod waiters;
mod watched_files;
pub(crate) mod watches;
pub(crate) mod write;
pub(crate) mod writer_thread;

use raft_log::TypeConfig;

/// The openraft handle, with Wallaby's type configuration and state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, apply::StateMachine>;
