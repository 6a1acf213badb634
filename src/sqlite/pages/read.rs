//! Views of the published database, for readers other than SQL on the live files.

pub(crate) mod image;
pub(crate) mod published;
pub(crate) mod reading_processes;
pub(crate) mod snapshot;
pub(crate) mod wal_index;
