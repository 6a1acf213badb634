//! One database on one machine: its storage, its Raft group, and the requests that it serves.
//!
//! A host prepares a directory ([`PreparedDirectory`]), and opens it in a [`Slot`] to which it
//! lends its [`Resources`]. Clients use the slot through a [`Database`]. The replica in the slot is
//! private to this crate. The crate `wallaby-host` has an example.
//!
//! Each feature owns its state, and does not know the whole.
//! A module uses only those listed before it:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `forwarding` | finds the leader, and sends it the requests that need it |
//! | `restore`, `genesis` | blocks clients until `--auto-restore` is done; creates the database |
//! | `reads` | runs reads at each consistency level |
//! | `mount_registry` | what the leader knows about each connected mount |
//! | `settings_leader` | commits changes of the settings |
//! | `intended_size` | removes members, and remembers the voters that were reaped or have left |
//! | `transactions` | runs interactive transactions |
//! | `feed` | reads the log for feeds, and decides how long it is retained |
//! | `mounts` | sends commits to mounts, and commits their pages |
//! | `handover` | finishes the work of the features before a leadership transfer |
//! | `scrub`, `maintenance` | verifies the files; checkpoints, and purges the log |
//! | `loads` | validates and commits uploads |
//! | `health` | evaluates the health checks |
//! | `instance` | the `Replica` of one opening, composed of all the above |
//! | `recovered` | records in the settings which cluster a recovery has replaced |
//! | `slot` | opens, reopens and closes the replica, and serves its peers |
//! | `database` | the operations of clients and operators |
//! | `decoders` | entry points for the fuzz targets |

mod contention;
mod database;
#[doc(hidden)]
pub mod decoders;
mod feed;
mod forwarding;
mod genesis;
mod handover;
mod health;
mod instance;
mod intended_size;
mod loads;
mod maintenance;
mod mount_registry;
mod mounts;
mod own_queries;
mod reads;
mod recovered;
mod restore;
mod scrub;
mod settings_leader;
mod slot;
mod transactions;

pub use database::Database;
pub use database::admin::{Admin, SingleNodeError};
pub use database::archiving::{AppliedState, Archiving, Deltas};
pub use database::backup::free_pages::blank_free_pages;
pub use database::backup::{Backup, BackupFormat, BackupRequest};
pub use database::feed::ChangeFeed;
pub use database::group::Group;
pub use database::recent::Recent;
pub use database::restoring::Restoring;
pub use database::session::{Cursor, SessionResponse};
pub use database::status::{LeaderProbeError, Monitor};
pub use forwarding::messages::ArchivedIdentity;
pub use maintenance::MaintenanceError;
pub use mounts::MountRequest;
pub use scrub::{ScrubError, ScrubMode};
pub use slot::offline::{Offline, recover_offline, salvage};
pub use slot::prepare::PreparedDirectory;
pub use slot::{DirectoryLock, Resources, Slot};
pub use wallaby_consensus::leadership::{host_heartbeats, successor};
pub use wallaby_raft_log::log::SegmentName;
pub use wallaby_store::commit::stages::Stage;
pub use wallaby_store::commit::traced::{TracedStage, TracedStages};
pub use wallaby_store::data_dir::identity::write_durably;
pub use wallaby_store::data_dir::member_list::has_joined;
pub use wallaby_store::data_dir::order;
pub use wallaby_store::data_dir::scratch::Scratch;
pub use wallaby_store::data_dir::upload::{Content, Upload};
pub use wallaby_store::data_dir::{
    belongs_to_node, check_auth, has_other_files, record_auth, take_data_dir,
};
pub use wallaby_store::disk::space::reserve as disk_reserve_bytes;
pub use wallaby_store::disk::watch::DISK_WATCH_INTERVAL;
pub use wallaby_store::recovery::rebuild::{self, describe as describe_corruption, seed_spool};
pub use wallaby_store::repair::scrub_files;
pub use wallaby_store::snapshot::SnapshotReader;
pub use wallaby_store::writer_thread::CheckpointError;

/// Read-only access to the files of a data directory, for inspection tools. The directory may be in
/// use by a running node.
pub mod files {
    pub use wallaby_consensus::rollback::divergence_marker;
    pub use wallaby_store::data_dir::REJOINED;
    pub use wallaby_store::data_dir::identity::{FILE as IDENTITY, Identity};
    pub use wallaby_store::settings::load as settings;
    pub use wallaby_store::snapshot::manifest::{Manifest, ManifestError};
    pub use wallaby_store::snapshot::spool::{INCOMING, INSTALLING, IncomingPages, TrailerError};
}
