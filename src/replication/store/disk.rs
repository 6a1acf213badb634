//! The disk of a replica: its free space, and whether it still responds.

pub mod directory_probe;
mod purge_requests;
pub mod reservation;
pub mod space;
pub mod watch;
pub(crate) mod watched_files;
