//! The memory and the temporary disk space of SQLite, and their division among databases.

pub(crate) mod heap;
pub(crate) mod spill;
pub(crate) mod spooled_bytes;
pub(crate) mod tenant;
