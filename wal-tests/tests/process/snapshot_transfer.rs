//! Incremental snapshot transfer: a node that is behind the purged log receives only the pages that
//! differ.
//!
//! - `WAL_DATABASE_MIB=1024` runs `snapshot_transfer::pages` with a large database. Use `--release`
//!   and `--nocapture` to see the amounts sent.
//! - `WAL_ATTEMPTS=100` repeats `snapshot_transfer::kill` with new random halt points.
//! - `WAL_SEED=n` replays the random choices.

mod corruption;
mod fixture;
mod kill;
mod log_retention;
mod pages;
mod progress;
mod transit;
