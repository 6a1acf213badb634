//! The file system that the kernel sees, and the programs that use it.

pub(crate) mod database;
mod filesystem;
pub(crate) mod pins;
pub(crate) mod programs;
pub(crate) mod sessions;
pub(crate) mod warnings;
