//! `wallaby mount`: a FUSE file system whose files are replicated databases in WAL mode.
//!
//! Programs run their own SQLite on a local copy. They only append frames to the WAL. The mount
//! holds back the write that completes a commit until a quorum has the pages, appends the commits
//! of others, runs the checkpoints, and poses as a connection that never closes.
//!
//! Each database has its own engine thread, connections and files. A directory is one FUSE session
//! for all databases, whereas a database that is mounted *in place* has a session for each file.
//!
//! | Module | Threads | Responsibility |
//! |---|---|---|
//! | `run`, `mount` | main | starting and stopping |
//! | `path` | main | which database a path belongs to, and the application's own file |
//! | `supervisor` | main, probe | running the command under a lease; the health of this host |
//! | `leader` | main, engine | reaching the leader |
//! | `engine` | engine | the transactions of local programs, the commits of others, checkpoints |
//! | `fuse` | FUSE | the kernel's requests, and the programs that make them |
//! | `files` | engine, FUSE | the state of the three files |
//! | `vitals` | all | what the supervisor knows of a database |
//!
//! Invariants:
//! * Once it supervises, the main thread waits for no disk and no other thread.
//! * The main file shrinks only in a checkpoint, because programs may have mapped it.
//! * The WAL-index is computed from decided frames, and never read back from programs.
//! * Unless stale reads are allowed, a transaction begins only under the leader's read lease.
//! * Only the engine notifies the kernel, and it holds no mutex meanwhile. A notification can wait
//!   for a read, which a FUSE thread must be free to serve.
//! * A FUSE thread never waits for the engine. It passes the reply on with the event.
//! * The process never opens its own files, because it could then not be killed.
//! * The cache is disposable. Nothing in it is synced, or trusted after a restart.

mod config;
mod engine;
mod error;
mod files;
mod fuse;
mod leader;
mod mount;
mod path;
mod run;
mod supervisor;
mod vitals;

pub use config::{BoxError, ClusterConfig, CommandConfig, DEFAULT_DATABASE, Loader, MountConfig};
pub use error::MountError;
pub use run::{rebind, run};
pub use supervisor::keeper::{KEEPER_NAME, run_keeper};
pub use supervisor::lease::move_lease;
