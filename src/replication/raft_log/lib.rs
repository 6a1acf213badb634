//! Raft storage: openraft's type configuration, stable encodings of its types, and the on-disk log.
//!
//! This crate depends on openraft and the file system, but not on SQLite or the network. It treats
//! entry payloads as opaque bytes.

pub mod codec;
mod fields;
pub mod log;
mod responder;
mod types;

pub use responder::ProposalResponder;
pub use types::{
    Applied, Entry, LeaderId, LogId, Member, Membership, Payload, Role, Snapshot, SnapshotMeta,
    StoredMembership, TypeConfig, Vote, log_id_of, position_of,
};
