//! The peer protocol: log replication, snapshot transfer and control messages.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `network`, `append_feed`, `append_frame` | Raft RPCs and log replication |
//! | `handler`, `validation` | serving and checking the Raft messages of peers |
//! | `heartbeats` | the leader's heartbeats to one follower |
//! | `commit_notice` | the commit index that followers are told |
//! | `probe` | confirming this leader for a read |
//! | `quorum` | when a quorum last acknowledged this leader |
//! | `snapshot_sender`, `snapshot_receiver` | differential snapshot transfer |
//! | `snapshot_frame`, `snapshot_error`, `transfers` | its wire format, errors and progress |
//! | `install_snapshot` | installing a received snapshot through Raft |
//! | `wire` | the messages of Raft, discovery and joining |
//! | `invalid_message` | the error for a Raft message that fails validation |
//! | `addresses` | the current Raft address of each member |

pub(crate) mod addresses;
pub(crate) mod append_feed;
pub mod append_frame;
pub(crate) mod commit_notice;
pub(crate) mod handler;
mod heartbeats;
mod install_snapshot;
pub(crate) mod invalid_message;
pub(crate) mod network;
pub(crate) mod probe;
pub(crate) mod quorum;
pub(crate) mod snapshot_error;
pub mod snapshot_frame;
pub mod snapshot_receiver;
pub(crate) mod snapshot_sender;
pub mod transfers;
pub(crate) mod validation;
pub mod wire;
