//! `wallaby mount`: a FUSE file system whose files are replicated databases in WAL mode.
//!
//! Programs run their own SQLite on a local copy. They only append frames to the WAL. The mount
//! holds back the write that completes a commit until a quorum has the pages, appends the commits
//! of others, runs the checkpoints, and poses as a connection that never closes.
//!
//! Each database has its own engine thread, connections and files. A directory is one FUSE session
//! for all databases, whereas a database that is mounted *in place* has a session for each file.
//!
//! | Modules | Threads | Responsibility |
//! |---|---|---|
//! | `run`, `mount`, `mount_point`, `local_file`, `sessions` | main | starting and stopping |
//! | `binding`, `record` | main | which database a path belongs to |
//! | `supervisor`, `lease`, `command`, `keeper`, `signals` | main | running the command |
//! | `health_url`, `host_probe`, `readiness` | main, probe | the health of this host |
//! | `link`, `connection`, `search` | main, engine | reaching the leader |
//! | `engine`, `follower` | engine | the event loop; the commits of others |
//! | `writer`, `commit`, `cluster_lock` | engine | the transactions of local programs |
//! | `copy` | engine | publishing commits, and checkpoints |
//! | `filesystem`, `database` | FUSE | the kernel's requests |
//! | `files`, `locks`, `transaction`, `wal_index`, `cache` | engine, FUSE | the three files |
//! | `pins`, `programs` | engine, FUSE | plain copies; private WALs |
//! | `vitals` | all | what the supervisor knows of a database |
//!
//! Invariants:
//! * Once it supervises, the main thread waits for no disk and no other thread.
//! * The main file shrinks only in a checkpoint, because programs may have mapped it.
//! * The WAL-index is computed from decided frames, and never read back from programs.
//! * Only the engine notifies the kernel, and it holds no mutex meanwhile. A notification can wait
//!   for a read, which a FUSE thread must be free to serve.
//! * A FUSE thread never waits for the engine. It passes the reply on with the event.
//! * The process never opens its own files, because it could then not be killed.
//! * The cache is disposable. Nothing in it is synced, or trusted after a restart.

mod binding;
mod cache;
mod cluster_lock;
mod command;
mod commit;
mod config;
mod connection;
mod copy;
mod database;
mod engine;
mod error;
mod files;
mod filesystem;
mod follower;
mod health_url;
mod host_probe;
mod keeper;
mod lease;
mod link;
mod local_file;
mod locks;
mod mount;
mod mount_point;
mod pins;
mod programs;
mod readiness;
mod record;
mod run;
mod search;
mod sessions;
mod signals;
mod supervisor;
mod transaction;
mod vitals;
mod wal_index;
mod warnings;
mod writer;

pub use config::{BoxError, ClusterConfig, CommandConfig, DEFAULT_DATABASE, Loader, MountConfig};
pub use error::MountError;
pub use keeper::{KEEPER_NAME, run_keeper};
pub use lease::move_lease;
pub use run::{rebind, run};
