//! What takes long: torture, power cuts, large databases, whole applications. Here in short samples; see
//! `wal-tests/README.md` for the whole of it.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod applications;
mod archive;
mod archive_faults;
mod clouds;
mod large;
mod load_large;
mod power_cuts;
mod small;
mod torture;
