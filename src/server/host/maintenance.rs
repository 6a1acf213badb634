//! The periodic work on replicas, most of which sleep.
//!
//! This directory owns the running scrubs and reviews. It may use `lifecycle` and what that uses.

pub(crate) mod inspection;
pub(crate) mod local_scrub;
pub(crate) mod removal;
pub(crate) mod reviews;
pub(crate) mod rollback;
pub(crate) mod scrub;
