//! One database on one machine: its storage, its Raft group, and the requests that it serves.
//!
//! A host claims a directory ([`ClaimedDirectory`]), and opens it in a [`Slot`] to which it lends
//! its [`Resources`]. Clients use the slot through a [`Database`]. The replica in the slot is
//! private to this crate. The crate `wallaby-host` has an example.
//!
//! The modules of this crate share openraft's types. Each uses only those listed before it:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `api` | configuration, request, response and status types |
//! | `store` | the local database: write path, applying entries, recovery |
//! | `peers` | messages and snapshot transfer between nodes |
//! | `cluster` | membership and leadership |
//! | `parts` | the parts of a replica that serve requests |
//! | `replica` | one opening of the database, composed of all the above |
//! | `slot` | opens, reopens and closes the replica, and serves its peers |
//! | `database` | the operations of clients and operators |
//! | `decoders` | entry points for the fuzz targets |

mod api;
mod cluster;
mod database;
#[doc(hidden)]
pub mod decoders;
mod parts;
mod peers;
mod replica;
mod slot;
mod store;

pub use api::active_requests::{ActiveRequest, ActiveRequestReport, ActiveRequests, RequestInfo};
pub use api::audit::{AUDIT_TARGET, AuditEvent, AuditKind};
pub use api::auth::{DatabaseScope, PasswordCheck, SessionLevel, UserDatabases, address_group};
pub use api::authorizer::Authorizer;
pub use api::blocking::blocking;
pub use api::bounded_queue::BoundedQueue;
pub use api::budgets::Budgets;
pub use api::changes::{
    ChangeEvent, ChangeOptions, ChangeStatus, Consumer, FeedError, FeedPosition, FeedRequest,
    FeedStart, Gone, InvalidPosition, LogSize, Retention,
};
pub use api::checks::{Check, Problem, Severity};
pub use api::client::{Client, Revoked};
pub use api::config::NodeConfig;
pub use api::counters::{Count, Counted, Counters, NodeCounter};
pub use api::events::{Event, EventKind};
pub use api::health_report::{
    ArchiveSummary, BackupSetting, BackupSettings, ClusterHealth, Finding, PendingCheck,
};
pub use api::host_health::HostHealth;
pub use api::idempotency_key::IdempotencyKey;
pub use api::logins::LoginError;
pub use api::memory::{MemoryLimit, MemoryUsage};
pub use api::mounts::{MountState, MountStatus, MountsStatus};
pub use api::outcomes::{Outcomes, RequestClass};
pub use api::reported::Watchdog;
pub use api::session::{
    Session, SessionRequest, StaleSession, TransactionLimits, TransactionStats,
};
pub use api::status::SqliteInfo;
pub use api::tasks::{TaskStopped, Tasks};
pub use api::{
    ArchiveStatus, ArchiveVerification, CatchUp, CheckpointResult, CredentialStore, Credentials,
    DatabaseConfig, Discovery, DiscoveryResult, DiskUsage, Error, Freshness, Level, LoadOptions,
    MemberRole, MemberStatus, NodeStatus, Permission, Progress, Recovery, RecoveryMember,
    RepairStatus, RequestError, SqlRequest, SqlResponse, TransferStatus, WriteSummary,
};
pub use database::Database;
pub use database::admin::{Admin, SingleNodeError};
pub use database::archiving::{AppliedState, Archiving, Deltas};
pub use database::backup::{Backup, BackupFormat, BackupRequest};
pub use database::feed::ChangeFeed;
pub use database::group::Group;
pub use database::recent::Recent;
pub use database::restoring::Restoring;
pub use database::session::{Cursor, SessionResponse};
pub use database::status::{LeaderProbeError, Monitor};
pub use parts::maintenance::MaintenanceError;
pub use parts::mounts::MountRequest;
pub use slot::claim::ClaimedDirectory;
pub use slot::offline::{Offline, recover_offline, salvage};
pub use slot::{BACKUPS_MAX, DirectoryLock, Resources, Slot};
pub use store::data_dir::take_data_dir;
pub use store::disk_space::reserve as disk_reserve_bytes;
pub use store::disk_watch::DISK_WATCH_INTERVAL;
pub use store::member_list::has_joined;
pub use store::scratch::Scratch;
pub use store::snapshot::SnapshotReader;
pub use store::stages::Stage;
pub use store::traced::{TracedStage, TracedStages};
pub use store::upload::{Content, Upload};
pub use store::writer_thread::CheckpointError;

/// Read-only access to the files of a data directory, for inspection tools. The directory may be in
/// use by a running node.
pub mod files {
    pub use crate::store::identity::{FILE as IDENTITY, Identity};
    pub use crate::store::manifest::{Manifest, ManifestError};
    pub use crate::store::spool::{INCOMING, INSTALLING, IncomingPages, TrailerError};
}

pub use pages::SpooledBytes;
pub use sql::{
    Change, Column, Condition, Description, ErrorCode, Execution, ExtensionError, Extensions,
    ObjectKind, Outcome, PackedRows, Parameter, Program, Reply, RequestKind, ResetReason, RowImage,
    Rows, STACK_BYTES, Statement, StatementResult, StatementTotals, Step, StepAction, StepError,
    StepOutcome, StepResult, StepStatus, SyntaxChecker, TableLayout, Term, Value, ValueRef,
    decode_row, normalize, normalize_invalid, split_statements,
};
pub use transport::{
    CertificateOptions, ClientTls, ClientTlsError, ClusterKey, CommonNameClientVerifier,
    FileWatcher, GroupId, pem,
};
