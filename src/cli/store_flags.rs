//! The flags of `wallaby serve` that name stores outside the cluster: the archive, and rqlited's
//! automatic backups and restores.

use std::path::PathBuf;
use std::time::Duration;

use archive::{Retention, redact};
use ops::{ArchiveOptions, AutoBackupOptions};

use crate::cli::backup_file::{self, RestoreFrom};
use crate::cli::backup_settings::OFF;
use crate::cli::flag_values::{ConfigError, long_span};

/// Where the database is kept beside the cluster, and where a new one comes from.
#[derive(clap::Args)]
pub(crate) struct StoreFlags {
    /// Object store that gets every commit within a second or two, the same for all nodes:
    /// s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///DIRECTORY.
    /// `off` stops archiving deliberately.
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
    /// Retention: the minimum length of the recovery window.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = long_span)]
    archive_keep: Duration,
    /// How often the archive gets the pages that changed; a restore reads the log of that time
    /// only.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = long_span)]
    archive_pages_int: Duration,
    /// How often the archive gets a copy of all pages.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = long_span)]
    archive_copy_int: Duration,
    /// Key file that encrypts the archive with age; `wallaby archive keygen` creates one.
    #[arg(long, value_name = "FILE")]
    archive_key: Option<PathBuf>,
    /// Bytes of pages that are sent to the archive per second; the log does not wait. 0: no limit.
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    archive_rate: u64,
    /// How often the leader verifies the archive, as `wallaby verify` does; 0: never.
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = long_span)]
    archive_verify: Duration,
    /// File that says where whole backups are sent, and how often; in rqlite's form.
    /// `off` stops automatic backups deliberately.
    #[arg(long, value_name = "FILE")]
    auto_backup: Option<String>,
    /// Initial data of a new cluster: a backup file, rqlite's configuration file, or an archive
    /// URL. With the same URL as -archive, the cluster starts empty if the archive is empty.
    #[arg(long, value_name = "FILE|URL")]
    auto_restore: Option<String>,
    /// File with the key of the archive in -auto-restore, if that is not -archive-key; empty: it is
    /// not encrypted.
    #[arg(long, value_name = "FILE")]
    auto_restore_key: Option<String>,
}

/// What the flags ask for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct StoreConfig {
    pub(crate) archive: Option<String>,
    pub(crate) archive_options: ArchiveOptions,
    pub(crate) archive_key: Option<PathBuf>,
    pub(crate) archive_rate: u64,
    pub(crate) backup: Option<AutoBackupOptions>,
    pub(crate) restore: Option<RestoreFrom>,
    pub(crate) restore_key: Option<PathBuf>,
}

impl StoreFlags {
    /// Checks the flags and reads the files that they name.
    ///
    /// # Errors
    ///
    /// What makes no sense.
    pub(crate) fn config(
        &self,
        join: &[String],
        expected: u64,
    ) -> Result<StoreConfig, ConfigError> {
        let shortest = Duration::from_secs(1);
        if self.archive_pages_int < shortest || self.archive_copy_int < self.archive_pages_int {
            let why = "-archive-pages-int is 1s or more, and -archive-copy-int not shorter";
            return Err(ConfigError::Together(why));
        }
        let is_given = |text: &&String| !text.is_empty();
        let restore = self.auto_restore.as_ref().filter(is_given);
        let is_enabled = |text: &&String| is_given(text) && *text != OFF;
        let archive = self.archive.as_ref().filter(is_enabled);
        let is_own_archive = restore.map(|url| redact(url)) == archive.map(|url| redact(url));
        // With -bootstrap-expect, -join names the peers of a new cluster.
        if restore.is_some() && !is_own_archive && !join.is_empty() && expected == 0 {
            let why = "auto-restoring cannot be used when joining a cluster";
            return Err(ConfigError::Together(why));
        }
        if self.archive_keep.is_zero() {
            let why =
                "-archive-keep must be positive; to keep everything, use a value such as 9999d";
            return Err(ConfigError::Together(why));
        }
        let backup = self.auto_backup.as_ref().filter(is_enabled);
        Ok(StoreConfig {
            archive: archive.cloned(),
            archive_options: ArchiveOptions {
                retention: Retention {
                    keep: self.archive_keep,
                    snapshot_interval: self.archive_copy_int,
                },
                incremental_interval: self.archive_pages_int,
                verify_interval: Some(self.archive_verify).filter(|it| !it.is_zero()),
            },
            archive_key: self.archive_key.clone(),
            archive_rate: self.archive_rate,
            backup: backup
                .map(|path| backup_file::backup(path.as_ref()))
                .transpose()?,
            restore: restore.map(|from| backup_file::restore(from)).transpose()?,
            restore_key: match &self.auto_restore_key {
                None => self.archive_key.clone(),
                Some(file) => Some(file).filter(is_given).map(PathBuf::from),
            },
        })
    }
}
