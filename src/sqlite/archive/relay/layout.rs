//! Recognizes the keys of an archive. Whatever else the bucket holds, even under the archive's
//! prefix, is out of the relay's reach.

use object_store::path::Path;

use super::RelayOperation;
use crate::address::Backend;
use crate::databases::is_uuid;
use crate::mark::Mark;
use crate::name::{Folder, TimelineId};
use crate::store::Store;
use crate::tag::{Tag, TagKind};
use crate::timeline::RECORD_SUFFIX;

/// What a key stands for.
pub(super) enum Entry {
    /// A folder of log objects or page files.
    DataFolder,
    /// Any other folder.
    Folder,
    /// A log object, a page file or a label.
    Encrypted,
    /// The record of this handle's timeline.
    Record(Store),
    /// An unencrypted object that the relay does not change.
    Plain,
    /// An empty object that commands create.
    Creatable,
    /// An empty object that commands also delete.
    Removable,
}

impl Entry {
    /// Returns `None` for a key that does not belong to the archive of `root`.
    pub(super) fn at(root: &Store, path: &Path) -> Option<Self> {
        let parts: Vec<_> = path.prefix_match(&root.prefix)?.collect();
        let parts: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
        match parts[..] {
            ["databases"] | ["timelines", "rejected" | "verified"] => Some(Self::Folder),
            ["databases", id] if is_uuid(id) => Some(Self::Folder),
            ["databases", id, ref rest @ ..] if is_uuid(id) => {
                Self::in_database(&root.database(id), rest)
            }
            ["timelines", "cluster-name"] => Some(Self::Plain),
            ["timelines", "rejected", id] if is_uuid(id) => Some(Self::Removable),
            ["timelines", "verified", id] if is_uuid(id) || id == "default" => {
                Some(Self::Creatable)
            }
            ["timelines", file] if Mark::parse(file).is_some() => Some(match Mark::parse(file)? {
                Mark::Damaged(_) => Self::Removable,
                _ => Self::Creatable,
            }),
            _ => Self::in_database(root, &parts),
        }
    }

    fn in_database(store: &Store, parts: &[&str]) -> Option<Self> {
        let timeline = |text: &str| text.parse().ok().map(TimelineId);
        match parts {
            ["name"] => Some(Self::Encrypted),
            ["timelines"] => Some(Self::Folder),
            ["timelines", file] => match (Tag::parse(file), file.strip_suffix(RECORD_SUFFIX)) {
                (Some(tag), _) => Some(match tag.kind {
                    TagKind::Acknowledged | TagKind::Selected { .. } | TagKind::SnapshotRequest => {
                        Self::Creatable
                    }
                    // The start of the window decides what the leader deletes.
                    TagKind::ClockStep | TagKind::Restored(_) | TagKind::WindowStart => Self::Plain,
                }),
                (None, Some(number)) => Some(Self::Record(store.on(timeline(number)?))),
                (None, None) => timeline(file).map(|_| Self::Folder),
            },
            ["timelines", number, rest @ ..] => timeline(number).and(Self::data(store, rest)),
            _ => Self::data(store, parts),
        }
    }

    fn data(store: &Store, parts: &[&str]) -> Option<Self> {
        let key = parts.join("/");
        let folders = [Folder::Log, Folder::Incrementals, Folder::Snapshots];
        folders.into_iter().find_map(|folder| {
            match key.strip_prefix(folder.path(store.client.backend == Backend::S3))? {
                "" => Some(Self::DataFolder),
                rest => folder
                    .parse(rest.strip_prefix('/')?)
                    .map(|_| Self::Encrypted),
            }
        })
    }

    pub(super) const fn allows(&self, operation: RelayOperation) -> bool {
        match operation {
            RelayOperation::Get | RelayOperation::Head => {
                !matches!(self, Self::DataFolder | Self::Folder)
            }
            RelayOperation::List => matches!(self, Self::DataFolder),
            RelayOperation::Children => matches!(self, Self::Folder),
            RelayOperation::Put => matches!(self, Self::Creatable | Self::Removable),
            RelayOperation::Delete => matches!(self, Self::Removable),
        }
    }
}
