//! One Wallaby node: the replicated database, its peers and the cluster membership.
//!
//! The modules of this crate share openraft's types. Each uses only those listed before it:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `api` | request, response and status types |
//! | `store` | the local database: write path, applying entries, recovery |
//! | `peers` | messages and snapshot transfer between nodes |
//! | `cluster` | membership and leadership |
//! | `service` | [`Node`]: the operations of clients and operators |

mod api;
mod cluster;
mod peers;
mod service;
mod store;

pub use api::backlog::Backlog;
pub use api::blocking::blocking;
pub use api::checks::{Check, Problem, Severity};
pub use api::counters::{Count, Counted, Counters, NodeCounter};
pub use api::health_report::{
    ArchiveSummary, BackupSetting, BackupSettings, ClusterHealth, Finding,
};
pub use api::reported::Watchdog;
pub use api::under_way::{Asked, CallReport, CallsUnderWay};
pub use api::write_key::WriteKey;
pub use api::{
    ArchiveProof, ArchiveStatus, Authority, CatchUp, Checkpointed, Credentials, Discovery, Error,
    Footprint, Found, Freshness, Level, LoadOptions, MemberRole, MemberStatus, NodeOptions,
    NodeStatus, Permission, Progress, ReadRequest, Recovery, RecoveryMember, Refusal, RepairStatus,
    Served, TransferStatus, WriteBrief, WriteRequest,
};
pub use service::archiving::{AppliedState, Deltas};
pub use service::backup::{Backup, BackupForm, BackupRequest};
#[doc(hidden)]
pub use service::decoders;
pub use service::facts::SqliteFacts;
pub use service::offline::{Offline, recover_offline};
pub use service::running::Node;
pub use store::data_dir::take_data_dir;
pub use store::image::ImageReader;
pub use store::scratch::Scratch;
pub use store::stages::Stage;
pub use store::traced::TracedStage;
pub use store::upload::{Content, Upload};

/// The files of a node as they are on disk: for tools that look into a data directory, which may be
/// in use. What is public of these types does not write.
pub mod files {
    pub use crate::store::identity::{FILE as IDENTITY, Identity};
    pub use crate::store::manifest::Manifest;
    pub use crate::store::spool::{INCOMING, INSTALLING, Incoming};
}

pub use sql::{
    Answer, ExtensionError, Extensions, Outcome, Parameter, Reply, Request, Rows, STACK_BYTES,
    Shape, Statement, Syntax, Value,
};
pub use transport::{
    AnyCertificate, CertificateOptions, ClusterKey, NamedClient, Watched, pem, system_authorities,
};
