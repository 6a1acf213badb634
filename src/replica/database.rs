//! The operations that clients, operators and peers request from a [`Node`].
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `node`, `slot` | the [`Node`] handle and its host; the place of the open replica |
//! | `open`, `tasks`, `close`, `offline` | opening and reopening, tasks, shutdown, offline use |
//! | `run`, `session`, `routing`, `read_index` | runs programs here or on the leader, and retries |
//! | `handler`, `install_snapshot` | serving the requests of peers |
//! | `backup`, `load`, `restoring`, `feed`, `archiving` | moving data in and out |
//! | `forward`, `maintenance`, `settings` | operations of operators |
//! | `status`, `health`, `sqlite_info`, `active_requests` | reports |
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
mod close;
#[doc(hidden)]
pub mod decoders;
pub(crate) mod feed;
mod forward;
mod handler;
mod health;
mod install_snapshot;
pub(crate) mod load;
mod maintenance;
pub(crate) mod node;
pub(crate) mod offline;
mod open;
mod read_index;
mod restoring;
mod routing;
mod run;
pub(crate) mod session;
mod settings;
mod slot;
mod sqlite_info;
pub(crate) mod status;
mod tasks;
