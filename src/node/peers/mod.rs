//! What travels between nodes: the log, whole databases by their differences, and the messages
//! that control a cluster.
//!
//! | file | what |
//! |---|---|
//! | `network`, `append_feed`, `append_frame` | the log on its way to other nodes |
//! | `quorum` | up to when they are known to have followed |
//! | `image_sender`, `image_receiver`, `snapshot_frame`, `transfers` | catch-up by difference |
//! | `wire` | control messages, and the table of all kinds |
//! | `leader_call` | what the leader is asked to do for clients |
//! | `addresses` | where the others are |

pub(crate) mod addresses;
pub(crate) mod append_feed;
pub(crate) mod append_frame;
pub(crate) mod image_receiver;
pub(crate) mod image_sender;
pub(crate) mod leader_call;
pub(crate) mod network;
pub(crate) mod quorum;
pub(crate) mod snapshot_frame;
pub(crate) mod transfers;
pub(crate) mod wire;
