//! The hash of every page, and the check of each page that is read against it.

pub(crate) mod corruption;
pub(crate) mod hash_table;
pub(crate) mod page_check;
pub(crate) mod page_hashes;
