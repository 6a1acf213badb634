//! The operations that clients, operators and peers request from a [`Node`].
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `node`, `slot`, `routing` | the [`Node`] handle; its replica; routing to the leader |
//! | `read`, `read_index` | read consistency levels |
//! | `session`, `holder` | sessions on the receiving node; their steps on the node that runs them |
//! | `forward`, `forward_stream` | forwarding requests to the leader |
//! | `handler`, `peer_error` | serving the requests of peers |
//! | `backup`, `load`, `preparation` | backups and bulk loads |
//! | `maintenance`, `purge` | manual checkpoints; purging the log |
//! | `archiving` | the interface used by the archiver |
//! | `changes` | change data capture: the feed and its retention |
//! | `restoring`, `restore_leader` | waiting for `-auto-restore` |
//! | `open`, `tasks`, `close`, `offline` | opening and reopening, tasks, shutdown, offline use |
//! | `status`, `disk_usage`, `sqlite_info` | status reporting |
//! | `active_requests` | listing and cancelling requests across the cluster |
//! | `health`, `backup_flags` | health checks |
//! | `settings`, `settings_leader` | changing the replicated settings, for clients and for flags |
//! | `decoders` | entry points for the fuzz targets |
//!
//! Long-running methods of [`Node`] return boxed futures. An `async fn` would be compiled again,
//! together with all of openraft, in each program that awaits it.
//!
//! Invariants:
//! * An acknowledged write is flushed on a quorum, applied on the leader, and committed by SQLite.
//! * A write that is known not to have committed is routed again until the client's timeout. A
//!   write that may have committed is retried only with an idempotency key; without a key, its
//!   outcome is reported as unknown.
//!
//! This module must never parse SQL or JSON, and never block an async worker.
//!
//! [`Node`]: crate::Node

mod active_requests;
pub(crate) mod archiving;
pub(crate) mod backup;
mod backup_flags;
pub(crate) mod changes;
mod close;
#[doc(hidden)]
pub mod decoders;
mod disk_usage;
mod forward;
mod forward_stream;
mod handler;
mod health;
mod holder;
mod install_snapshot;
pub(crate) mod load;
pub(crate) mod maintenance;
pub(crate) mod node;
pub(crate) mod offline;
mod open;
mod peer_error;
mod preparation;
mod purge;
mod read;
mod read_index;
mod restore_leader;
mod restoring;
mod routing;
mod run;
pub(crate) mod session;
mod settings;
mod settings_leader;
mod slot;
pub(crate) mod sqlite_info;
pub(crate) mod status;
mod tasks;
