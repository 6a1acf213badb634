//! The Raft group of one database: membership, leadership, replication and snapshots in transit.
//! This crate knows nothing of SQL, mounts or archives.
//!
//! [`group::RaftGroup`] builds the parts. [`Consensus`] is the one that all others use.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `raft`, `peers` | openraft's handle; the messages that it sends |
//! | `handler`, `install_snapshot` | the Raft messages that this node receives |
//! | `search`, `membership`, `raft_config` | finding or bootstrapping a cluster |
//! | `join`, `add_member`, `join_auth` | joining, on the new node and on the leader |
//! | `relocation` | telling a member that has moved from a copy of its data directory |
//! | `split_brain` | keeping a node that has lost its data from starting a second cluster |
//! | `member_admin`, `reaping` | other membership changes |
//! | `leadership_transfer` | stepping down in favor of another voter |
//! | `election` | standing for election |
//! | `liveness`, `host_heartbeats` | the heartbeats that the named groups of a host share |
//! | `resignation`, `slow_disk` | giving up leadership while the disk hangs or is slow |
//! | `error` | errors of membership changes and leadership transfer |
//! | `lost_quorum`, `rollback` | a majority that has lost its data, or gone back in time |
//! | `recover_cluster`, `rebuild_tasks` | recovery from the loss of quorum or of local data |
//! | `validation` | validation of incoming Raft messages |
//! | `leader_contact`, `monitor`, `rounds` | leader contact, silent peers, ReadIndex |
//! | `progress`, `match_index` | the reachability and progress of each member |
//! | `handshakes` | whether the certificates would allow new connections |
//! | `recent` | the recent events and metrics of each member |
//! | `disk_monitor`, `quorum_space` | disk space on this node and on a quorum |

mod add_member;
mod consensus;
mod disk_monitor;
mod election;
mod error;
pub mod group;
mod handler;
mod handshakes;
pub mod host_heartbeats;
mod install_snapshot;
mod join;
pub mod join_auth;
mod leader_contact;
pub mod leadership_transfer;
mod liveness;
pub mod lost_quorum;
pub mod match_index;
mod member_admin;
pub mod membership;
mod monitor;
pub mod peers;
pub mod progress;
pub mod quorum_space;
pub mod raft;
mod raft_config;
pub mod reaping;
mod rebuild_tasks;
pub mod recent;
pub mod recover_cluster;
pub mod relocation;
pub mod remains;
pub mod resignation;
pub mod rollback;
pub mod rounds;
pub mod search;
pub mod slow_disk;
mod split_brain;
mod validation;

pub use consensus::{Consensus, LeaderView};
pub use member_admin::MemberAdmin;
