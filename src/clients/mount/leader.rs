//! Finding the leader of a database, and staying connected to it.

pub(crate) mod connection;
pub(crate) mod link;
pub(crate) mod search;
