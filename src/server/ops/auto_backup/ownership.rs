//! Decides whether a cluster may replace the backup at the configured path.
//!
//! A label is a list of words: the database hash, the log index, the id of the cluster that wrote
//! the backup, and the ids of the clusters that it superseded, newest first. A cluster with a
//! name appends `name=NAME`.

use std::fmt;

use wallaby_archive::{ClusterName, StoredBackup};

/// The database state that a backup contains, and the cluster that wrote it.
#[derive(Debug)]
pub(crate) struct Label {
    pub(super) hash: String,
    pub(super) index: u64,
    pub(super) cluster: String,
    pub(super) superseded: Vec<String>,
    pub(crate) name: Option<ClusterName>,
}

/// What to do about the backup at the configured path.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Decision {
    /// There is no backup, or it is an earlier state of this database.
    Replace,
    /// This database probably descends from the backup. That cannot be proven, so a copy is kept.
    TakeOver,
    /// The backup must not be replaced, for this reason.
    Conflict(&'static str),
}

impl Label {
    /// The label of a stored backup, if it has a valid one.
    pub(crate) fn of(stored: &StoredBackup) -> Option<Self> {
        let label = stored.label.as_deref()?;
        let (words, name) = label.split_once(" name=").unwrap_or((label, ""));
        let mut words = words.split(' ').map(str::to_owned);
        Some(Self {
            hash: words.next()?,
            index: words.next()?.parse().ok()?,
            cluster: words.next()?,
            superseded: words.collect(),
            name: name.parse().ok(),
        })
    }

    /// Decides for the live database that this label describes.
    pub(super) fn decide(&self, stored: &StoredBackup, started_empty: bool) -> Decision {
        match Self::of(stored) {
            Some(other) if other.name.is_some() && other.name != self.name => {
                Decision::Conflict("belongs to a cluster with another --cluster-name")
            }
            Some(other) if other.cluster == self.cluster && other.index > self.index => {
                Decision::Conflict("is newer than this database, which may be a restored volume")
            }
            Some(other) if other.cluster == self.cluster && !stored.is_modified => {
                Decision::Replace
            }
            Some(other) if other.cluster == self.cluster => Decision::TakeOver,
            // Otherwise two live clusters would take the path from each other forever.
            Some(other) if other.superseded.contains(&self.cluster) => {
                Decision::Conflict("has been taken over by another cluster")
            }
            _ if started_empty => Decision::Conflict("belongs to another database"),
            _ => Decision::TakeOver,
        }
    }

    /// Records the earlier owners of the backup that this one replaces.
    pub(super) fn supersede(&mut self, previous: Self) {
        let owners = std::iter::once(previous.cluster).chain(previous.superseded);
        let others = owners.filter(|owner| *owner != self.cluster);
        self.superseded = others.take(SUPERSEDED_MAX).collect();
    }
}

impl fmt::Display for Label {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {} {}", self.hash, self.index, self.cluster)?;
        self.superseded
            .iter()
            .try_for_each(|id| write!(out, " {id}"))?;
        self.name
            .iter()
            .try_for_each(|name| write!(out, " name={name}"))
    }
}

/// S3 allows 2 KB of metadata.
const SUPERSEDED_MAX: usize = 16;
