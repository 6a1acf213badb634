//! Long-running tests: torture, power loss, large databases and third-party applications. The
//! defaults are short samples; see `wal-tests/README.md` for full runs.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod applications;
mod archive;
mod archive_faults;
mod changes;
mod clouds;
mod large;
mod load_large;
mod low_memory;
mod orms;
mod power_cuts;
mod torture;
mod transactions;
