//! Tags: facts about an index of a timeline, stored as empty objects in `timelines/`.
//!
//! The key `timelines/<timeline>-<index>-<kind>[-<argument>...].tag` carries all information, with
//! decimal numbers. One listing thus reads all tags, and a tag has no content to be corrupted.

use wallaby_wal::ClusterId;

use crate::error::Error;
use crate::name::TimelineId;
use crate::store::Store;

/// A fact about an index of a timeline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Tag {
    /// The timeline.
    pub timeline: TimelineId,
    /// An index of the timeline's Raft log.
    pub index: u64,
    /// What the tag states.
    pub kind: TagKind,
}

/// What a [`Tag`] states.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TagKind {
    /// An operator has accepted the defects at the index, so health checks ignore them.
    Acknowledged,
    /// The commit at the index has an earlier timestamp than its predecessor.
    ClockStep,
    /// The state at the index is being restored into this new cluster.
    Restored(ClusterId),
    /// An operator has chosen the timeline over all others that existed.
    Selected {
        /// Counts selections. Only the latest one applies.
        sequence: u32,
        /// The newest timeline at the time of the selection.
        newest: TimelineId,
    },
    /// The leader must upload a snapshot later than the index.
    SnapshotRequest,
    /// The recovery window starts with the snapshot at the index. Earlier objects may have expired,
    /// whereas a later object that is missing is a defect. `u64::MAX` expires the whole timeline.
    WindowStart,
}

impl Tag {
    /// Tags an index of the store's timeline. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the tag cannot be uploaded.
    pub fn create(store: &Store, index: u64, kind: TagKind) -> Result<(), Error> {
        let timeline = store.timeline();
        let path = store.timelines_path(
            &Self {
                timeline,
                index,
                kind,
            }
            .file(),
        );
        match store.create_at(&path, Vec::new()) {
            Err(Error::Exists(_)) => Ok(()),
            result => result,
        }
    }

    pub(crate) fn file(&self) -> String {
        let kind = match self.kind {
            TagKind::Acknowledged => "acknowledged",
            TagKind::ClockStep => "clock_step",
            TagKind::Restored(cluster) => &format!("restored-{}", cluster.0),
            TagKind::Selected { sequence, newest } => &format!("selected-{sequence}-{newest}"),
            TagKind::SnapshotRequest => "snapshot_request",
            TagKind::WindowStart => "window_start",
        };
        format!("{}-{}-{kind}.tag", self.timeline, self.index)
    }

    pub(crate) fn parse(file: &str) -> Option<Self> {
        let fields: Vec<&str> = file.strip_suffix(".tag")?.split('-').collect();
        let kind = match fields.get(2..)? {
            ["acknowledged"] => TagKind::Acknowledged,
            ["clock_step"] => TagKind::ClockStep,
            ["restored", cluster] => TagKind::Restored(ClusterId(cluster.parse().ok()?)),
            ["selected", sequence, newest] => TagKind::Selected {
                sequence: sequence.parse().ok()?,
                newest: TimelineId(newest.parse().ok()?),
            },
            ["snapshot_request"] => TagKind::SnapshotRequest,
            ["window_start"] => TagKind::WindowStart,
            _ => return None,
        };
        Some(Self {
            timeline: TimelineId(fields[0].parse().ok()?),
            index: fields[1].parse().ok()?,
            kind,
        })
    }
}
