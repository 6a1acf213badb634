//! The words that the rooms of a node share: what it is asked and told, what it answers, and whom
//! it may answer. What is public of them is reached through [`crate::service`].
//!
//! It must never do anything by itself, nor know how something is done.

pub(crate) mod backlog;
pub(crate) mod blocking;
pub(crate) mod caller;
pub(crate) mod checks;
pub(crate) mod counters;
pub(crate) mod error;
pub(crate) mod founding;
pub(crate) mod health;
pub(crate) mod health_report;
pub(crate) mod message;
pub(crate) mod options;
pub(crate) mod reported;
pub(crate) mod requests;
pub(crate) mod status;
pub(crate) mod under_way;
pub(crate) mod write_key;

pub use caller::{Authority, Credentials, Permission};
pub use error::Error;
pub use founding::{Discovery, Found, Recovery, RecoveryMember};
pub use options::NodeOptions;
pub(crate) use requests::NotLed;
pub use requests::{
    Freshness, Level, LoadOptions, ReadRequest, Refusal, Served, WriteBrief, WriteRequest,
};
pub use status::{
    ArchiveProof, ArchiveStatus, CatchUp, Checkpointed, Footprint, MemberRole, MemberStatus,
    NodeStatus, Progress, RepairStatus, TransferStatus,
};
