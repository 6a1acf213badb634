//! Replies and their rows: collecting the rows, and storing them in memory or on disk.

pub(crate) mod detached_rows;
pub(crate) mod packed_rows;
pub(crate) mod reply;
pub(crate) mod result_rows;
pub(crate) mod result_space;
