//! Prepares the files of a database before it opens: a new one, or after a crash or a snapshot.

pub(crate) mod genesis;
mod idle_readers;
pub(crate) mod install;
pub(crate) mod redo;
pub(crate) mod salvage;
pub(crate) mod start_lock;
