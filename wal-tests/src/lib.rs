//! The harness shared by Wallaby's integration tests.
//!
//! `wal-tests/README.md` describes the test suites and how to add a test.

pub mod certificates;
pub mod checker;
pub mod client;
pub mod cluster;
pub mod consumers;
#[cfg(target_os = "linux")]
pub mod control_group;
pub mod corruption;
pub mod counter;
pub mod faulty_cluster;
pub mod faulty_vfs;
pub mod files;
pub mod halt;
pub mod history;
pub mod hrana;
#[cfg(target_os = "linux")]
pub mod in_process;
pub mod links;
pub mod marked;
pub mod network;
pub mod nginx;
pub mod orm_workload;
pub mod partition;
pub mod ports;
#[cfg(target_os = "linux")]
pub mod power_disk;
pub mod process;
pub mod raw;
pub mod raw_socket;
#[cfg(target_os = "linux")]
pub mod recorder;
pub mod replies;
pub mod s3;
pub mod scratch;
pub mod seed;
#[cfg(target_os = "linux")]
pub mod simulation;
pub mod sql_workload;
pub mod sqlite_shell;
pub mod stalling_disk;
pub mod subprocess;
pub mod tap;
pub mod test_database;
pub mod third_party;
pub mod torn_disk;
pub mod torture;
pub mod trace;
pub mod transactions;
#[cfg(target_os = "linux")]
pub mod usage;
pub mod webhook;
pub mod workload;

pub use check::test::count;
