//! Operational features that use only a node's public API: archiving, automatic backup and restore,
//! the webhook, periodic maintenance, node discovery and `peers.json` recovery.

mod archiver;
mod auto_backup;
mod auto_restore;
mod background;
mod databases;
mod discovery;
pub mod env_vars;
mod idle_backoff;
mod maintenance;
pub mod peers_file;
mod webhook;

pub use archiver::{ArchiveOptions, Archiver, archive};
pub use auto_backup::{AutoBackupOptions, back_up};
pub use auto_restore::{RestoreSource, restore};
pub use background::BackgroundThread;
pub use databases::{DatabaseOperations, SourceArchive};
pub use discovery::{Discovery, DiscoveryError, DiscoveryOptions, Reporter};
pub use maintenance::{Maintenance, MaintenanceOptions};
pub use peers_file::PeersFileError;
pub use webhook::{EndpointError, Webhook, WebhookConfigError, WebhookOptions, WebhookStats};
