//! What clients, operators and other nodes ask of a node.
//!
//! | file | what |
//! |---|---|
//! | `running`, `routing` | a call finds whoever leads |
//! | `read`, `read_index` | the read levels |
//! | `leader_call`, `relay`, `handler` | what is asked of the leader, and what peers ask |
//! | `backup`, `load`, `preparation`, `upkeep` | whole databases; checkpoints |
//! | `archiving`, `restoring` | what the archive is made of; a database that is still to come |
//! | `open`, `tasks`, `close`, `offline` | the life of a node |
//! | `status`, `footprint`, `facts`, `under_way` | what it says of itself |
//! | `health`, `backup_flags` | the health checks |
//! | `foreign_keys` | restores `-fk` after a restart |
//! | `decoders` | the door of the fuzz targets |
//!
//! The methods of [`Node`] that take time return boxed futures: an `async fn` is compiled again in
//! each program that awaits it, and with it all of openraft.
//!
//! Invariants:
//! * Acknowledged means: flushed on a quorum, applied here, and committed by SQLite.
//! * What is certainly not committed is routed again until the client's time is up; what may be
//!   committed is sent again only with a key, and without one reported as unknown.
//!
//! It must never parse SQL or JSON, and never block an async worker.

mod archiving;
mod backup;
mod backup_flags;
mod close;
#[doc(hidden)]
pub mod decoders;
mod facts;
mod footprint;
mod foreign_keys;
mod handler;
mod health;
mod leader_call;
mod load;
mod offline;
mod open;
mod preparation;
mod read;
mod read_index;
mod relay;
mod restore_leader;
mod restoring;
mod routing;
pub(crate) mod running;
mod status;
mod tasks;
mod under_way;
mod upkeep;

pub use crate::api::backlog::Backlog;
pub(crate) use crate::api::blocking::blocking;
pub use crate::api::checks::{Check, Problem, Severity};
pub(crate) use crate::api::counters::counted;
pub use crate::api::counters::{Count, Counted, Counters, NodeCounter};
pub use crate::api::health_report::{
    ArchiveSummary, BackupSetting, BackupSettings, ClusterHealth, Finding,
};
pub use crate::api::reported::Watchdog;
pub use crate::api::under_way::{Asked, CallReport, CallsUnderWay};
pub use crate::api::write_key::WriteKey;
pub use crate::api::{
    ArchiveProof, ArchiveStatus, Authority, CatchUp, Checkpointed, Credentials, Discovery, Error,
    Footprint, Found, Freshness, Level, LoadOptions, MemberRole, MemberStatus, NodeOptions,
    NodeStatus, Permission, Progress, ReadRequest, Recovery, RecoveryMember, Refusal, RepairStatus,
    Served, TransferStatus, WriteBrief, WriteRequest,
};
pub use crate::replica::data_dir::take_data_dir;
pub use crate::replica::image::ImageReader;
pub use crate::replica::scratch::Scratch;
pub use crate::replica::stages::Stage;
pub use crate::replica::traced::TracedStage;
pub use crate::replica::upload::{Content, Upload};
pub use archiving::{AppliedState, Deltas};
pub use backup::{Backup, BackupForm, BackupRequest};
pub use facts::SqliteFacts;
pub use offline::{Offline, recover_offline};
pub use running::Node;

/// The files of a node as they are on disk: for tools that look into a data directory, which may be
/// in use. What is public of these types does not write.
pub mod files {
    pub use crate::replica::identity::{FILE as IDENTITY, Identity};
    pub use crate::replica::manifest::Manifest;
    pub use crate::replica::spool::{INCOMING, INSTALLING, Incoming};
}

pub use crate::sql::{
    Answer, ExtensionError, Extensions, Outcome, Parameter, Reply, Request, Rows, STACK_BYTES,
    Shape, Statement, Syntax, Value,
};
pub use crate::transport::{
    AnyCertificate, CertificateOptions, ClusterKey, NamedClient, Watched, pem, system_authorities,
};
