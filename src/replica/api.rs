//! Types shared by all modules of the node: options, requests, responses, errors and status, and
//! the owner and timers of background tasks.
//!
//! This module must not depend on how the other modules are implemented.

pub(crate) mod active_requests;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod authorizer;
pub(crate) mod blocking;
pub(crate) mod bootstrap;
pub(crate) mod bounded_queue;
pub(crate) mod budgets;
pub(crate) mod call;
pub(crate) mod changes;
pub(crate) mod checks;
pub(crate) mod client;
pub(crate) mod config;
pub(crate) mod consumers;
pub(crate) mod counters;
pub(crate) mod disk_health;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod health;
pub(crate) mod health_report;
pub(crate) mod host_health;
pub(crate) mod idempotency_key;
pub(crate) mod incidents;
pub(crate) mod logins;
pub(crate) mod memory;
pub(crate) mod message;
pub(crate) mod mounts;
pub(crate) mod outcomes;
pub(crate) mod reported;
pub(crate) mod requests;
pub(crate) mod sampled;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod tasks;
pub(crate) mod timers;

pub use auth::{CredentialStore, Credentials, Permission};
pub use bootstrap::{Discovery, DiscoveryResult, Recovery, RecoveryMember};
pub use config::DatabaseConfig;
pub use error::Error;
pub(crate) use requests::LeaderError;
pub use requests::{
    Freshness, Level, LoadOptions, RequestError, SqlRequest, SqlResponse, WriteSummary,
};
pub use status::{
    ArchiveStatus, ArchiveVerification, CatchUp, CheckpointResult, DiskUsage, MemberRole,
    MemberStatus, NodeStatus, Progress, RepairStatus, TransferStatus,
};
