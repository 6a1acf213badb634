//! `wallaby mount`: a FUSE file system whose files are replicated databases in WAL mode.
//!
//! Programs run their own SQLite on a local copy. They only append frames to the WAL. The mount
//! holds back the write that completes a commit until a quorum has the pages, appends the commits
//! of others, runs the checkpoints, and poses as a connection that never closes.
//!
//! Each database has its own engine thread, connection and files. The databases share only the
//! FUSE session and the state of their leases.
//!
//! | Modules | Threads | Responsibility |
//! |---|---|---|
//! | `command`, `mount`, `mount_point` | main | starting, signals, the command, stopping |
//! | `engine`, `connection`, `search` | engine | the event loop, and reaching the leader |
//! | `writer`, `commit`, `cluster_lock` | engine | the transactions of local programs |
//! | `follower`, `lease` | engine | the commits of others; the right to run the command |
//! | `copy` | engine | publishing commits, and checkpoints |
//! | `filesystem` | FUSE | the kernel's requests |
//! | `files`, `locks`, `transaction`, `wal_index`, `cache` | both | the state of the three files |
//!
//! Invariants:
//! * The WAL-index is computed from decided frames, and never read back from programs.
//! * Only the engine notifies the kernel, and it holds no mutex meanwhile. A notification can wait
//!   for a read, which a FUSE thread must be free to serve.
//! * A FUSE thread never waits for the engine. It passes the reply on with the event.
//! * The process never opens its own files, because it could then not be killed.
//! * The cache is disposable. Nothing in it is synced, or trusted after a restart.

mod cache;
mod cluster_lock;
mod command;
mod commit;
mod config;
mod connection;
mod copy;
mod engine;
mod error;
mod files;
mod filesystem;
mod follower;
mod lease;
mod locks;
mod mount;
mod mount_point;
mod search;
mod transaction;
mod wal_index;
mod warnings;
mod writer;

pub use command::run;
pub use config::{DEFAULT_DATABASE, MountConfig};
pub use error::MountError;
