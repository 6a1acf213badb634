//! The flags of `wallaby serve` for external storage: the archive, and rqlited's automatic backup
//! and restore.

use std::path::PathBuf;
use std::time::Duration;

use wallaby_api::init::Purpose;
use wallaby_archive::{ClusterName, Retention, redact};
use wallaby_ops::{ArchiveOptions, AutoBackupOptions};

use crate::cli::backup_config::{self, RestoreFrom};
use crate::cli::backup_settings::OFF;
use crate::cli::config_error::ConfigError;
use crate::cli::flag_values::{parse_long_duration, parse_retention, parse_size};

/// The archive, automatic backups and automatic restore.
#[derive(clap::Args)]
pub(crate) struct StoreFlags {
    /// Object store for continuous archiving, which receives each commit within about two seconds:
    /// s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///DIRECTORY. Must be the
    /// same on every node. `off` explicitly disables archiving.
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
    /// Retention: the minimum length of the recovery window.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = parse_retention)]
    archive_keep: Duration,
    /// Interval between incremental uploads of changed pages to the archive. A restore replays at
    /// most this much of the log.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_long_duration)]
    archive_pages_int: Duration,
    /// Interval between full snapshots in the archive.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_long_duration)]
    archive_copy_int: Duration,
    /// Key file that encrypts the archive with age; `wallaby archive keygen` creates one.
    #[arg(long, value_name = "FILE")]
    archive_key: Option<PathBuf>,
    /// Rate limit for uploading pages to the archive, in bytes per second; 0 is unlimited. Log
    /// uploads are not throttled.
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_size::<u64>)]
    archive_rate: u64,
    /// Interval at which the leader verifies the archive, like `wallaby verify`; 0 disables it.
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = parse_long_duration)]
    archive_verify: Duration,
    /// Configuration file for periodic full backups, in rqlite's format. `off` explicitly disables
    /// automatic backups.
    #[arg(long, value_name = "FILE")]
    auto_backup: Option<String>,
    /// Initial data of a new cluster: a backup file, rqlite's configuration file, or an archive
    /// URL. With the same URL as --archive, the cluster starts empty if the archive is empty.
    #[arg(long, value_name = "FILE|URL")]
    auto_restore: Option<String>,
    /// Name that the archive and automatic backups record. A cluster with another name, or none,
    /// can neither write to them nor restore from them. Must be the same on every voter.
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<ClusterName>,
}

/// The validated storage flags.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct StoreConfig {
    pub(crate) archive: Option<String>,
    pub(crate) archive_options: ArchiveOptions,
    pub(crate) archive_key: Option<PathBuf>,
    pub(crate) archive_rate: u64,
    pub(crate) backup: Option<AutoBackupOptions>,
    /// The file that `backup` was read from.
    pub(crate) backup_file: PathBuf,
    pub(crate) restore: RestoreConfig,
}

impl StoreConfig {
    /// Checks the parameters of all URLs.
    pub(crate) fn check_parameters(&self) -> Result<(), wallaby_archive::Error> {
        let source = match &self.restore.from {
            Some(RestoreFrom::Archive(url)) => Some(url),
            _ => None,
        };
        let mut urls = self.archive.iter().chain(source);
        urls.try_for_each(|url| wallaby_archive::check_parameters(url))
    }
}

/// The initial data of a cluster, from `--auto-restore` or from `wallaby init`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct RestoreConfig {
    pub(crate) from: Option<RestoreFrom>,
    pub(crate) key: Option<PathBuf>,
    /// The name that the source must have, if it has one.
    pub(crate) name: Option<ClusterName>,
    /// What the restored cluster is to the original, if the operator has said so.
    pub(crate) purpose: Option<Purpose>,
    /// Whether the default database no longer needs the source.
    pub(crate) is_done: bool,
}

impl RestoreConfig {
    /// Whether the restored cluster is said to take the place of the original.
    pub(crate) fn replaces_original(&self) -> bool {
        self.purpose == Some(Purpose::Recover)
    }
}

impl StoreFlags {
    /// Validates the flags, and reads the configuration files that they name.
    ///
    /// # Errors
    ///
    /// Flags conflict, or a configuration file is invalid.
    pub(crate) fn config(
        &self,
        join: &[String],
        expected: u64,
    ) -> Result<StoreConfig, ConfigError> {
        let shortest = Duration::from_secs(1);
        if self.archive_pages_int < shortest || self.archive_copy_int < self.archive_pages_int {
            let rule = "--archive-pages-int must be between 1s and --archive-copy-int";
            return Err(ConfigError::Conflict(rule));
        }
        let is_given = |text: &&String| !text.is_empty();
        let restore = self.auto_restore.as_ref().filter(is_given);
        let is_enabled = |text: &&String| is_given(text) && *text != OFF;
        let archive = self.archive.as_ref().filter(is_enabled);
        let is_own_archive = restore.map(|url| redact(url)) == archive.map(|url| redact(url));
        // With --bootstrap-expect, --join names the peers of a new cluster.
        if restore.is_some() && !is_own_archive && !join.is_empty() && expected == 0 {
            let rule = "auto-restoring cannot be used when joining a cluster";
            return Err(ConfigError::Conflict(rule));
        }
        if self.archive_keep.is_zero() {
            let rule =
                "--archive-keep must be positive; to keep everything, use a value such as 9999d";
            return Err(ConfigError::Conflict(rule));
        }
        let backup = self.auto_backup.as_ref().filter(is_enabled);
        Ok(StoreConfig {
            archive: archive.cloned(),
            archive_options: ArchiveOptions {
                cluster_name: self.cluster_name.clone(),
                retention: Retention {
                    period: self.archive_keep,
                    snapshot_interval: self.archive_copy_int,
                },
                incremental_interval: self.archive_pages_int,
                verify_interval: Some(self.archive_verify).filter(|interval| !interval.is_zero()),
            },
            archive_key: self.archive_key.clone(),
            archive_rate: self.archive_rate,
            backup: backup
                .map(|path| backup_config::backup(path.as_ref()))
                .transpose()?
                .map(|options| AutoBackupOptions {
                    cluster_name: self.cluster_name.clone(),
                    ..options
                }),
            backup_file: backup.map(PathBuf::from).unwrap_or_default(),
            restore: RestoreConfig {
                from: restore
                    .map(|from| backup_config::restore(from))
                    .transpose()?,
                key: self.archive_key.clone(),
                name: self.cluster_name.clone(),
                purpose: None,
                is_done: false,
            },
        })
    }
}
