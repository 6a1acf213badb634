//! The keys of archived objects. The [crate documentation](crate) describes the layout.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of a timeline. Timelines are numbered from 1 in the order of their creation.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct TimelineId(pub u32);

impl TimelineId {
    /// The timeline that is stored directly under the archive URL.
    pub const FIRST: Self = Self(1);
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A folder within a timeline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Folder {
    /// Log objects and anchors.
    Log,
    /// Incremental page files.
    Incrementals,
    /// Snapshots.
    Snapshots,
}

/// The name of an object within a timeline. Indexes are those of the Raft log.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Name {
    /// A batch without entries, which records the database state at this index.
    Anchor(u64),
    /// A log object.
    Log {
        /// The index that precedes the first entry.
        after: u64,
        /// The predecessor's number plus one, or zero. A listing thus reveals a missing object.
        sequence: u64,
    },
    /// The pages that changed in a range of entries.
    Incremental {
        /// The index of the page file that this one builds on.
        after: u64,
        /// The last index covered.
        last: u64,
    },
    /// All pages at this index.
    Snapshot(u64),
}

impl Name {
    /// The index of the state that the object builds on or, if it needs none, describes.
    #[must_use]
    pub const fn start(self) -> u64 {
        match self {
            Self::Anchor(index) | Self::Snapshot(index) => index,
            Self::Log { after, .. } | Self::Incremental { after, .. } => after,
        }
    }

    /// The last index covered. For [`Name::Log`] this is only a lower bound.
    #[must_use]
    pub const fn end(self) -> u64 {
        match self {
            Self::Anchor(index) | Self::Snapshot(index) => index,
            Self::Incremental { last, .. } => last,
            Self::Log { after, .. } => after.saturating_add(1),
        }
    }

    /// The folder that holds the object.
    #[must_use]
    pub const fn folder(self) -> Folder {
        match self {
            Self::Anchor(_) | Self::Log { .. } => Folder::Log,
            Self::Incremental { .. } => Folder::Incrementals,
            Self::Snapshot(_) => Folder::Snapshots,
        }
    }

    pub(crate) fn file(self) -> String {
        match self {
            Self::Anchor(index) => format!("{index:016x}-{index:016x}.log"),
            Self::Log { after, sequence } => format!("{after:016x}.{sequence:016x}.log"),
            Self::Incremental { after, last } => format!("{:016x}-{last:016x}.ltx", after + 1),
            Self::Snapshot(index) => format!("{:016x}-{index:016x}.ltx", 1),
        }
    }
}

impl Folder {
    /// Litestream uses different folder names on S3.
    pub(crate) const fn path(self, is_s3: bool) -> &'static str {
        match (self, is_s3) {
            (Self::Log, _) => "wallaby",
            (Self::Incrementals, false) => "ltx/0",
            (Self::Incrementals, true) => "0000",
            (Self::Snapshots, false) => "ltx/9",
            (Self::Snapshots, true) => "0009",
        }
    }

    /// Parses a file name in this folder. Returns `None` for unrelated files.
    pub(crate) fn parse(self, file: &str) -> Option<Name> {
        // Limited to 63 bits, so that arithmetic on an index cannot overflow.
        let number = |range| u64::try_from(i64::from_str_radix(file.get(range)?, 16).ok()?).ok();
        let first = number(0..16)?;
        let last = number(17..33)?;
        let name = match self {
            Self::Log if file.get(16..17) == Some(".") => Name::Log {
                after: first,
                sequence: last,
            },
            _ if first > last => return None,
            Self::Log => Name::Anchor(last),
            Self::Incrementals => Name::Incremental {
                after: first.checked_sub(1)?,
                last,
            },
            Self::Snapshots => Name::Snapshot(last),
        };
        (name.file() == file).then_some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_unrelated_files_are_ignored() {
        let after = 0x1_0203;
        let last = 0xab_cdef;
        let sequence = 3;
        for name in [
            Name::Anchor(last),
            Name::Log { after, sequence },
            Name::Incremental { after, last },
            Name::Snapshot(last),
        ] {
            let folder = name.folder();
            let file = name.file();
            assert_eq!(folder.parse(&file), Some(name));
            assert_eq!(folder.parse(&file.to_uppercase()), None);
            assert_eq!(folder.parse(&format!("{file}.tmp")), None);
        }
        let backwards = "0000000000000002-0000000000000001.ltx";
        assert_eq!(Folder::Incrementals.parse(backwards), None);
    }
}
