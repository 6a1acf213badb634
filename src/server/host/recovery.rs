//! The copies from which data comes back: surviving replicas, their records, and the archive.
//!
//! This directory owns the running restores. It may use `lifecycle` and what that uses.

pub(crate) mod adoption;
pub(crate) mod archiving;
pub(crate) mod comparison;
pub(crate) mod restorer;
pub(crate) mod survivors;
