//! Detects a node whose `--archive` or `--auto-backup` is missing or differs from the cluster's.
//!
//! Only the leader makes backups, so such a node stops them when it is elected. Comparing members
//! does not help when all of them lose the flag, so each node also keeps a marker file. Its
//! existence means that the cluster has used the flag, and it contains the flag's last value.
//! Only the value `off` removes it.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::health::report::{BackupSetting, BackupSettings};
use wallaby_runtime::status::MemberRole;
use wallaby_runtime::tasks::blocking::blocking;

/// The check of one backup flag.
pub(crate) struct BackupFlag {
    pub(crate) check: Check,
    name: &'static str,
    select: fn(&BackupSettings) -> &BackupSetting,
    marker: PathBuf,
    /// The content of the marker file.
    remembered: Mutex<Option<String>>,
}

impl BackupFlag {
    /// Reads the marker files of both flags.
    pub(crate) fn load(data_dir: &Path) -> [Self; 2] {
        let load = |check, name, select: fn(&BackupSettings) -> &BackupSetting| {
            let marker = data_dir.join(format!("{name}-enabled"));
            let read = || fs::read_to_string(&marker).unwrap_or_default();
            let remembered = Mutex::new(marker.exists().then(read));
            Self {
                check,
                name,
                select,
                marker,
                remembered,
            }
        };
        [
            load(Check::ArchiveConfig, "archive", |backups| &backups.archive),
            load(Check::AutoBackupConfig, "auto-backup", |backups| {
                &backups.auto_backup
            }),
        ]
    }

    /// Compares this node's setting with its peers' and with the marker file.
    pub(crate) fn problem(
        &self,
        role: MemberRole,
        own: &BackupSettings,
        peers: &[(String, BackupSettings)],
    ) -> Option<Problem> {
        let flag = self.name;
        let own = (self.select)(own);
        let peers = peers
            .iter()
            .filter_map(|(name, backups)| Some((name, (self.select)(backups).value()?)));
        let peers: Vec<_> = peers.collect();
        let users = |value: &str| peers.iter().filter(|(_, other)| *other == value).count();
        let others = peers
            .iter()
            .filter(|(_, value)| Some(*value) != own.value());
        let other = others.min_by_key(|(_, value)| Reverse(users(value)));
        let cause = match (own, other) {
            (BackupSetting::On { value, .. }, Some((peer, other))) => {
                // The value of --auto-backup is a local file name, which may differ between nodes.
                // Among archives, the one that most members use is taken as the intended one.
                if self.check == Check::AutoBackupConfig || users(value) + 1 > users(other) {
                    return None;
                }
                format!("The node runs with --{flag} {value}, but {peer} uses {other}")
            }
            (_, Some((peer, other))) => {
                format!("The node runs without --{flag}, but {peer} uses --{flag} {other}")
            }
            (BackupSetting::Unset, None) => {
                let last = self.remembered.lock().clone()?;
                format!("The node runs without --{flag}, but the cluster used --{flag} {last}")
            }
            (BackupSetting::Off | BackupSetting::On { .. }, None) => return None,
        };
        let remedy = format!(
            "Restart the node with the cluster's --{flag} flag. To stop this backup deliberately, \
             restart every voter with --{flag} off."
        );
        match role {
            MemberRole::Leader => {
                let cause = format!("{cause}. The node is the leader, so that backup has stopped.");
                Some(Problem::critical(cause, remedy))
            }
            MemberRole::Joining | MemberRole::Voter => {
                let cause = format!("{cause}. That backup stops if the node becomes the leader.");
                Some(Problem::warning(cause, remedy))
            }
            MemberRole::Removed | MemberRole::Replica => None,
        }
    }

    /// The arguments of the first member that has the most common value.
    pub(crate) fn arguments<'s>(&self, members: &'s [BackupSettings]) -> &'s [String] {
        let enabled = members
            .iter()
            .map(self.select)
            .filter(|setting| setting.value().is_some());
        let users = |value| {
            enabled
                .clone()
                .filter(|setting| setting.value() == value)
                .count()
        };
        match enabled
            .clone()
            .min_by_key(|setting| Reverse(users(setting.value())))
        {
            Some(BackupSetting::On { arguments, .. }) => arguments,
            _ => &[],
        }
    }

    /// Updates the marker file. A node without the flag remembers the leader's value, so that the
    /// fact survives replacing all members one by one.
    pub(crate) async fn remember(&self, own: &BackupSettings, leader: Option<&BackupSettings>) {
        let remembered = self.remembered.lock().clone();
        let wanted = match (self.select)(own) {
            BackupSetting::Unset => {
                let inherited = leader.and_then(|backups| (self.select)(backups).value());
                inherited.or(remembered.as_deref())
            }
            own => own.value(),
        };
        let wanted = wanted.map(str::to_owned);
        if wanted == remembered {
            return;
        }
        let marker = self.marker.clone();
        let value = wanted.clone();
        match blocking(move || write_marker(&marker, value.as_deref())).await {
            Ok(()) => *self.remembered.lock() = wanted,
            // A full or failing disk has its own check.
            Err(error) => tracing::debug!(%error, flag = self.name, "marker file not updated"),
        }
    }
}

/// Does not sync the directory: a failure of that sync would have to stop the node.
fn write_marker(path: &Path, value: Option<&str>) -> io::Result<()> {
    let Some(value) = value else {
        return fs::remove_file(path);
    };
    let mut file = File::create(path)?;
    file.write_all(value.as_bytes())?;
    file.sync_all()
}
