//! A running cluster from outside: the commands of an operator, and the shell.
//!
//! Everything here speaks HTTP to the nodes, as any client does, and knows nothing of how they
//! work. [`Cluster`] finds a node that answers; each command is a module with its flags and what it
//! does.

mod address;
pub mod archive_admin;
mod archived;
pub mod backup;
mod call;
mod cluster;
mod completeness;
mod error;
pub mod import;
pub mod leader;
mod line;
pub mod members;
mod out;
mod prompt;
pub mod restore;
pub mod shell;
pub mod status;
mod switch;
mod table;
mod tls;
mod transfer;
pub mod verify;

pub use crate::cluster::{Cluster, ClusterFlags};
pub use crate::error::ClientError;
pub use crate::switch::switch;
pub use crate::tls::config as tls_config;
