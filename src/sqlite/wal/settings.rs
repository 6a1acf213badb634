//! The settings record: the replicated state of a database that is not in its pages.
//!
//! A commit that changes a setting carries the whole new record, so the record takes effect with
//! the commit's pages or not at all. The same encoding is stored in the data directory, in snapshot
//! manifests and in the archive. It is a sequence of fields, each with a tag (1 byte), a length
//! (1 byte) and a little-endian value. A field with its default value is omitted.
//!
//! | Tag | Length | Field of [`Settings`] |
//! |---|---|---|
//! | 1 | 1 | `foreign_keys`: 0 or 1 |
//! | 2 | 8 | None; releases up to 0.6 write a time here |
//! | 3 | 8 | `capture_index` |
//! | 4 | 8 | `webhook_index` |
//! | 5 | 32 | `session_secret` |
//! | 6 | 8 | `created_by` |
//! | 7 | 0 | `awaits_restore` |
//! | 8 | 8 | `last_commit` |
//! | 9 | 8 | `mount_lease.epoch` |
//! | 10 | 8 | `mount_lease.holder` |
//! | 11 | 32 | `catalog.cluster`, `catalog.group` |
//! | 12 | 16 or 28 | `restored_from.cluster`, and any `restored_from.commit` |
//! | 13 | 153 | `departures`; see [`Departures`] |
//! | 14 | 1 | `cluster_version` |
//! | 15 | 1 | `secure_delete`: 1 or 2 |
//! | 16 | 16 | `identity` |
//! | 17 | 8 | `mount_file` |
//! | 18 | any | None; these fields form a [`VersionVector`](crate::VersionVector) |
//! | 19 | 16 | `loaded_from` |
//! | 20 | 32 | `predecessors` |
//! | 21 | 8 | `webhook_cluster` |
//!
//! A later release adds tags. The decoder skips those that it does not know, and the next change by
//! such a leader drops them. A release may therefore rely on a tag only if all members know it.
//!
//! In a delta, the metadata starts with 24 zero bytes, the record's length (2 bytes) and the
//! record. That is the layout of a cached reply, with a key that no write has.

use std::fmt;

use super::departures::Departures;
use super::position::{ClusterId, CommitTime};

/// The settings of a database, as of one log entry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Settings {
    /// Whether rqlite's API enforces foreign keys, unless `--fk` says otherwise. Only a database
    /// that a release before 0.7 has created can lack the field, or have it off.
    pub foreign_keys: Option<bool>,
    /// The entry that enabled change data capture. All later commits have their changes.
    pub capture_index: Option<u64>,
    /// The webhook's receiver has everything up to this index. `None` if there is no webhook.
    pub webhook_index: Option<u64>,
    /// Created when the first session needs it.
    pub session_secret: Option<SessionSecret>,
    /// Identifies the cluster that created the database empty. `None` once data has been loaded.
    pub created_by: Option<u64>,
    /// Whether the database was created for `--auto-restore`, and nothing has been loaded since.
    pub awaits_restore: bool,
    /// The timestamp of the last commit. It is set only in copies that replace the log: in the data
    /// directory and in a snapshot.
    pub last_commit: CommitTime,
    /// Which mount may run its command.
    pub mount_lease: MountLease,
    /// In the default database: the catalog of the named databases, once there is one.
    pub catalog: Option<CatalogLocation>,
    /// Where the initial data came from. The archive gets the same information as a tag, but only
    /// if it is writable at the time.
    pub restored_from: Option<RestoredFrom>,
    /// In the default database: the voters that were reaped or have left. Without the field, the
    /// intended size is the number of voters.
    pub departures: Option<Departures>,
    /// In the default database: the release whose formats the whole cluster may use.
    pub cluster_version: Option<ClusterVersion>,
    /// The last `PRAGMA secure_delete` of a client: 0 is off, 1 is on, and 2 is `FAST`.
    pub secure_delete: u8,
    /// In the default database: what the UUID is to a named database. It starts as the cluster's
    /// ID, but outlasts a restore from the archive and a recovery.
    pub identity: Option<ClusterId>,
    /// The ID of the application whose command last ran on a mount.
    pub mount_file: Option<u64>,
    /// Beside `identity`: the other cluster whose archive `wallaby restore` last loaded. Unlike
    /// `restored_from`, it does not let this cluster continue that archive.
    pub loaded_from: Option<ClusterId>,
    /// In the default database: the fingerprints of the last clusters that `wallaby recover` has
    /// replaced on the way to this one, the newest first. Unused places are zero.
    pub predecessors: [u64; 4],
    /// The fingerprint of the cluster whose indexes the webhook's receiver knows.
    pub webhook_cluster: Option<u64>,
}

/// The oldest release that may run in a cluster: 5 stands for 0.5 and 0.6, and 6 for 0.7. It
/// enables all formats and requests of that release, and never falls.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    /// The version of the oldest release whose files and messages this one reads.
    pub const OLDEST: Self = Self(5);
    /// The version of a new cluster, and of one whose upgrade is finalized.
    pub const CURRENT: Self = Self(6);

    fn is_known(self) -> bool {
        (Self::OLDEST..=Self::CURRENT).contains(&self)
    }
}

/// The history that a restored or recovered database continues.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RestoredFrom {
    /// The cluster or group that wrote the history.
    pub cluster: ClusterId,
    /// The archive's timeline, and the index of the restored commit in it. `None` if the data came
    /// from a surviving replica.
    pub commit: Option<(u32, u64)>,
}

impl RestoredFrom {
    fn encode(self) -> Vec<u8> {
        let mut bytes = self.cluster.0.to_le_bytes().to_vec();
        if let Some((timeline, index)) = self.commit {
            bytes.extend(timeline.to_le_bytes());
            bytes.extend(index.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (cluster, rest) = bytes.split_first_chunk()?;
        let cluster = ClusterId(u128::from_le_bytes(*cluster));
        let mut commit = None;
        if !rest.is_empty() {
            let (timeline, index) = rest.split_first_chunk()?;
            let index = u64::from_le_bytes(index.try_into().ok()?);
            commit = Some((u32::from_le_bytes(*timeline), index));
        }
        Some(Self { cluster, commit })
    }
}

/// Identifies the Raft group that holds the catalog.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CatalogLocation {
    /// The cluster that founded the group. A restored or recovered cluster must found another.
    pub cluster: ClusterId,
    /// The ID of the group.
    pub group: ClusterId,
}

/// The right of one mount to run its command and to commit that command's transactions.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct MountLease {
    /// Counts the changes of the holder.
    pub epoch: u64,
    /// The ID of the mount, or `None` if the lease is free.
    pub holder: Option<u64>,
}

/// The key with which all nodes authenticate encoded sessions.
#[derive(Clone, Copy, Eq, PartialEq)]
pub struct SessionSecret(pub [u8; 32]);

impl fmt::Debug for SessionSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionSecret(..)")
    }
}

/// Why a settings record could not be decoded.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SettingsError {
    /// The record ends within a field.
    #[error("the settings record is truncated")]
    Truncated,
    /// The field with this tag has the wrong length or an impossible value.
    #[error("invalid field {0} in the settings record")]
    InvalidField(u8),
}

impl Settings {
    /// Stands for the index of the entry that carries the record, which its proposer cannot know.
    pub const THIS_ENTRY: u64 = u64::MAX;

    /// The settings of a database that `cluster` creates.
    #[must_use]
    pub fn genesis(cluster: ClusterId, awaits_restore: bool) -> Self {
        Self {
            foreign_keys: Some(true),
            created_by: Some(cluster.fingerprint()),
            awaits_restore,
            ..Self::default()
        }
    }

    /// Whether `cluster` created the database empty, and has never loaded data into it.
    #[must_use]
    pub fn started_empty(&self, cluster: ClusterId) -> bool {
        self.created_by == Some(cluster.fingerprint())
    }

    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let number = |value: Option<u64>| value.map(|value| value.to_le_bytes().to_vec());
        let time = |time: CommitTime| number(Some(time.0).filter(|time| *time > 0));
        let ids = |location: CatalogLocation| {
            [location.cluster.0, location.group.0]
                .map(u128::to_le_bytes)
                .concat()
        };
        let predecessors = Some(self.predecessors).filter(|all| *all != [0; 4]);
        let fields = [
            (1, self.foreign_keys.map(|is_on| vec![is_on.into()])),
            (3, number(self.capture_index)),
            (4, number(self.webhook_index)),
            (5, self.session_secret.map(|secret| secret.0.to_vec())),
            (6, number(self.created_by)),
            (7, self.awaits_restore.then(Vec::new)),
            (8, time(self.last_commit)),
            (
                9,
                number(Some(self.mount_lease.epoch).filter(|epoch| *epoch > 0)),
            ),
            (10, number(self.mount_lease.holder)),
            (11, self.catalog.map(ids)),
            (12, self.restored_from.map(RestoredFrom::encode)),
            (13, self.departures.map(Departures::encode)),
            (14, self.cluster_version.map(|version| vec![version.0])),
            (
                15,
                (self.secure_delete > 0).then(|| vec![self.secure_delete]),
            ),
            (16, self.identity.map(|id| id.0.to_le_bytes().to_vec())),
            (17, number(self.mount_file)),
            (19, self.loaded_from.map(|id| id.0.to_le_bytes().to_vec())),
            (
                20,
                predecessors.map(|all| all.map(u64::to_le_bytes).concat()),
            ),
            (21, number(self.webhook_cluster)),
        ];
        let mut bytes = Vec::new();
        for (tag, value) in fields {
            if let Some(value) = value {
                bytes.extend([tag, u8::try_from(value.len()).expect("fields are short")]);
                bytes.extend(value);
            }
        }
        bytes
    }

    /// Decodes a record.
    ///
    /// # Errors
    ///
    /// See [`SettingsError`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, SettingsError> {
        let mut settings = Self::default();
        while let Some((tag, value)) = split_field(&mut bytes)? {
            let invalid = SettingsError::InvalidField(tag);
            let number = value.try_into().map(u64::from_le_bytes).or(Err(invalid));
            let id = |id: &[u8]| id.try_into().map(u128::from_le_bytes).or(Err(invalid));
            match (tag, value) {
                (1, [byte @ (0 | 1)]) => settings.foreign_keys = Some(*byte == 1),
                (3, _) => settings.capture_index = Some(number?),
                (4, _) => settings.webhook_index = Some(number?),
                (5, _) => {
                    let secret = value.try_into().or(Err(invalid))?;
                    settings.session_secret = Some(SessionSecret(secret));
                }
                (6, _) => settings.created_by = Some(number?),
                (7, []) => settings.awaits_restore = true,
                (8, _) => settings.last_commit = CommitTime(number?),
                (9, _) => settings.mount_lease.epoch = number?,
                (10, _) => settings.mount_lease.holder = Some(number?),
                (11, _) => {
                    let (cluster, group) = value.split_at(value.len() / 2);
                    let cluster = ClusterId(id(cluster)?);
                    let group = ClusterId(id(group)?);
                    settings.catalog = Some(CatalogLocation { cluster, group });
                }
                (12, _) => {
                    settings.restored_from = Some(RestoredFrom::decode(value).ok_or(invalid)?);
                }
                (13, _) => settings.departures = Some(Departures::decode(value).ok_or(invalid)?),
                (14, &[number]) if ClusterVersion(number).is_known() => {
                    settings.cluster_version = Some(ClusterVersion(number));
                }
                (15, [value @ (1 | 2)]) => settings.secure_delete = *value,
                (16, _) => settings.identity = Some(ClusterId(id(value)?)),
                (17, _) => settings.mount_file = Some(number?),
                (19, _) => settings.loaded_from = Some(ClusterId(id(value)?)),
                (20, _) => {
                    let (all, []) = value.as_chunks() else {
                        return Err(invalid);
                    };
                    let all = <[_; 4]>::try_from(all).or(Err(invalid))?;
                    settings.predecessors = all.map(u64::from_le_bytes);
                }
                (21, _) => settings.webhook_cluster = Some(number?),
                (1 | 7 | 14 | 15, _) => return Err(invalid),
                _ => {}
            }
        }
        Ok(settings)
    }

    /// Returns the metadata of a delta that carries this record, followed by `replies`.
    #[must_use]
    pub fn to_metadata(&self, replies: &[u8]) -> Vec<u8> {
        let record = self.encode();
        let length = u16::try_from(record.len()).expect("a few short fields");
        [&MARKER[..], &length.to_le_bytes(), &record, replies].concat()
    }

    /// Returns the record in the metadata of the delta at `index`, if there is one.
    ///
    /// # Errors
    ///
    /// See [`SettingsError`].
    pub fn from_metadata(metadata: &[u8], index: u64) -> Result<Option<Self>, SettingsError> {
        let Some(rest) = metadata.strip_prefix(&MARKER) else {
            return Ok(None);
        };
        let (length, rest) = rest.split_first_chunk().ok_or(SettingsError::Truncated)?;
        let record = rest.get(..u16::from_le_bytes(*length).into());
        let mut settings = Self::decode(record.ok_or(SettingsError::Truncated)?)?;
        for field in [&mut settings.capture_index, &mut settings.webhook_index] {
            if *field == Some(Self::THIS_ENTRY) {
                *field = Some(index);
            }
        }
        Ok(Some(settings))
    }
}

/// Removes the first field from `record`, and returns its tag and its value.
pub(super) fn split_field<'a>(
    record: &mut &'a [u8],
) -> Result<Option<(u8, &'a [u8])>, SettingsError> {
    let Some(&tag) = record.split_off_first() else {
        return Ok(None);
    };
    let length = *record.split_off_first().ok_or(SettingsError::Truncated)?;
    let value = record.split_off(..usize::from(length));
    Ok(Some((tag, value.ok_or(SettingsError::Truncated)?)))
}

const MARKER: [u8; 24] = [0; 24];
