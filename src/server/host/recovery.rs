//! The copies from which data comes back: surviving replicas, their records, and the archive.
//!
//! This directory owns the running restores, and a node's part in a recovery of the cluster. It may
//! use `lifecycle` and what that uses.

pub(crate) mod adoption;
pub(crate) mod archiving;
pub(crate) mod comparison;
pub(crate) mod refounding;
pub(crate) mod restorer;
pub(crate) mod roll_call;
pub(crate) mod survivors;

use crate::error::DatabaseError;

/// The error of a recovery that has found a replica in another state than its plan.
pub(crate) fn changed(node: &str) -> DatabaseError {
    DatabaseError::Invalid(format!(
        "node {node} has changed since the plan; stop the applications, and repeat the command"
    ))
}

pub(crate) fn in_progress(node: &str) -> DatabaseError {
    DatabaseError::Unavailable(format!("a recovery is in progress on node {node}"))
}
