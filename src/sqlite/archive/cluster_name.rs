//! The name of the cluster that owns an archive or an automatic backup.
//!
//! Timelines cannot tell a staging copy from a cluster that was restored after a disaster: both
//! descend from production's last commit. A name that the operator chooses can. An archive records
//! it as the unencrypted object `timelines/cluster-name`, which is created conditionally.

use std::fmt;
use std::str::FromStr;

use crate::error::Error;
use crate::store::Store;

/// A cluster's name: 1 to 128 ASCII letters, digits and characters of `-_./`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterName(String);

/// A text is not a valid [`ClusterName`].
#[derive(Debug, thiserror::Error)]
#[error("a cluster name has 1 to {BYTES_MAX} letters, digits and characters of -_./")]
pub struct InvalidClusterName;

impl FromStr for ClusterName {
    type Err = InvalidClusterName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed =
            |character: char| character.is_ascii_alphanumeric() || "-_./".contains(character);
        let is_valid = (1..=BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed);
        is_valid
            .then(|| Self(text.to_owned()))
            .ok_or(InvalidClusterName)
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl ClusterName {
    /// Checks that data which belongs to `recorded` may be used by a cluster with the name `own`.
    /// Data without a name may be used by any cluster.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OtherCluster`] otherwise.
    pub fn check(recorded: Option<&Self>, own: Option<&Self>) -> Result<(), Error> {
        match recorded {
            Some(recorded) if Some(recorded) != own => Err(Error::OtherCluster {
                recorded: recorded.to_string(),
                own: own.map(Self::to_string),
            }),
            _ => Ok(()),
        }
    }

    /// The name that an archive records.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the request fails, and [`Error::Corrupt`] for an invalid name.
    pub fn of(store: &Store) -> Result<Option<Self>, Error> {
        let path = store.shared_path(FILE);
        let bytes = match store.get_at(&path) {
            Err(Error::Missing(_)) => return Ok(None),
            Err(Error::Cold(_)) => bytes::Bytes::new(),
            bytes => bytes?,
        };
        let name = String::from_utf8_lossy(&bytes).trim_end().parse();
        name.map(Some).map_err(|_| {
            let what = "unreadable cluster name; set it with `wallaby archive rename`";
            Error::corrupt(&store.display(&path), &what)
        })
    }

    /// Records this name in an archive that has none.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OtherCluster`] if the archive has another name, and otherwise fails like
    /// [`Self::of`].
    pub fn claim(&self, store: &Store) -> Result<(), Error> {
        match store.create_at(&store.shared_path(FILE), format!("{self}\n").into_bytes()) {
            Err(Error::Exists(_)) => Self::check(Self::of(store)?.as_ref(), Some(self)),
            result => result,
        }
    }

    /// Replaces the name of an archive.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the upload fails.
    pub fn assign(&self, store: &Store) -> Result<(), Error> {
        store.replace_at(&store.shared_path(FILE), format!("{self}\n").into_bytes())
    }
}

const FILE: &str = "cluster-name";
const BYTES_MAX: usize = 128;
