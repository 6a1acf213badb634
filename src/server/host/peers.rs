//! The other hosts: the requests between them, and what each has last reported.
//!
//! This directory owns the list of members. It may use `catalog` and `statistics`.

pub(crate) mod evidence;
pub(crate) mod messages;
pub(crate) mod nodes;
