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

mod database;
#[doc(hidden)]
pub mod decoders;
mod feed;
mod forwarding;
mod genesis;
mod handover;
mod health;
mod loads;
mod maintenance;
mod mounts;
mod reads;
mod replica;
mod restore;
mod scrub;
mod settings_leader;
mod slot;
mod transactions;

pub use crate::maintenance::MaintenanceError;
pub use crate::mounts::MountRequest;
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
pub use slot::claim::ClaimedDirectory;
pub use slot::offline::{Offline, recover_offline, salvage};
pub use slot::{DirectoryLock, Resources, Slot};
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
    pub use store::identity::{FILE as IDENTITY, Identity};
    pub use store::manifest::{Manifest, ManifestError};
    pub use store::spool::{INCOMING, INSTALLING, IncomingPages, TrailerError};
}
