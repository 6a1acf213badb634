//! What is done to a database from time to time, how nodes find each other, and what an
//! operator does to them, on the public interface of a node only.

mod archiver;
mod auto_backup;
mod auto_restore;
mod background;
mod discovery;
pub mod peers_file;
mod upkeep;

pub use archiver::{ArchiveOptions, archive};
pub use auto_backup::{AutoBackupOptions, back_up};
pub use auto_restore::{
    PENDING as RESTORE_PENDING, RestoreSource, note_pending as note_restore_pending, restore,
};
pub use background::Background;
pub use discovery::{Discovery, DiscoveryError, DiscoveryOptions, Reporter};
pub use peers_file::PeersFileError;
pub use upkeep::{Upkeep, UpkeepOptions};
