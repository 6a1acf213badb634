//! What a node does once, in the group of the default database: finding, joining and watching its
//! cluster, and recovering it after the loss of a quorum.

pub(crate) mod handshakes;
pub(crate) mod join;
pub mod join_auth;
pub mod lost_quorum;
pub(crate) mod monitor;
pub mod reaping;
pub(crate) mod rebuild_tasks;
pub mod recent;
pub mod recover_cluster;
pub mod relocation;
pub mod search;
pub(crate) mod split_brain;
pub mod superseded;
