//! Why an operation on a named database failed.

use serde::{Deserialize, Serialize};

use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::TaskStopped;

/// Why an operation on a named database failed. Nothing was changed, except after `Pending`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
pub enum DatabaseError {
    /// The text cannot be the name of a database.
    #[error(
        "invalid database name {0:?}: use 1 to 64 lowercase letters, digits and dashes, and not \
         \"default\""
    )]
    InvalidName(String),
    /// No database has this name.
    #[error("database {0:?} not found")]
    NotFound(String),
    /// Another database has this name.
    #[error("database {0:?} already exists")]
    Exists(String),
    /// The request cannot succeed as it is.
    #[error("{0}")]
    Invalid(String),
    /// The node's replicas are being moved. That continues only if the request is repeated.
    #[error("node {node:?} still has {left} replicas, which are being moved; repeat the request")]
    Draining {
        /// The name of the node.
        node: String,
        /// The number of replicas on the node.
        left: usize,
    },
    /// The request can be repeated later.
    #[error("{0}")]
    Unavailable(String),
    /// The operation has not finished in time, and may still take effect.
    #[error("{0}")]
    Pending(String),
}

impl DatabaseError {
    pub(crate) fn unavailable(cause: impl std::fmt::Display) -> Self {
        Self::Unavailable(format!("{cause}"))
    }
}

impl From<RequestError> for DatabaseError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Failed(_) | RequestError::InvalidInput(_) | RequestError::TooLarge(_) => {
                Self::Invalid(error.to_string())
            }
            _ => Self::unavailable(error),
        }
    }
}

impl From<TaskStopped> for DatabaseError {
    fn from(_: TaskStopped) -> Self {
        Self::unavailable("this node is shutting down")
    }
}

pub(crate) type Result<T, E = DatabaseError> = std::result::Result<T, E>;
