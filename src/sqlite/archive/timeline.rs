//! Timelines and their records.
//!
//! A record is the unencrypted object `timelines/<number>.history`. Its first line is a [`Record`]
//! as JSON, and its second line is the CRC-32 of the first in eight hexadecimal digits. Creating
//! the record reserves the number.
//!
//! The record includes a copy of the timeline's first anchor, because two objects cannot be created
//! atomically. Without it, a leader could not recognize a timeline that its predecessor has only
//! reserved. It would start another, and a late upload would then make the two diverge.

use std::fmt;
use std::io::Read as _;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

use crate::batch::Batch;
use crate::encryption::decrypt;
use crate::error::Error;
use crate::log::{self, Head};
use crate::name::{Folder, Name, TimelineId};
use crate::state::State;
use crate::store::Store;
use crate::tag::{Tag, TagKind};
use crate::timestamp;

/// A linear history of the database, which starts with a snapshot of its own.
#[derive(Clone)]
pub struct Timeline {
    /// The timeline's objects.
    pub store: Store,
    /// How the timeline started; `None` if the record is missing or corrupt.
    pub record: Option<Record>,
    /// Where the timeline ends; `None` if it has no objects yet, or has expired.
    pub head: Option<Head>,
    pub(crate) record_defect: Option<String>,
    pub(crate) tags: Vec<Tag>,
}

/// How a timeline started.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Record {
    /// Why a new timeline was needed.
    pub reason: Reason,
    /// The last state shared with an earlier timeline.
    pub parent: Option<Branch>,
    /// The index of the first state.
    pub start_index: u64,
    /// Whether the first state has already grown past the branch point or, without a parent, past
    /// the empty database.
    pub starts_ahead: bool,
    /// Whether the creator would have continued the parent if it had still had the log for that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continues_parent: bool,
    /// The creator's retention. A descendant with a shorter one does not expire this timeline
    /// early.
    pub retention_seconds: u64,
    /// The Raft address of the leader that created the timeline, to help operators identify it.
    pub created_by: String,
    /// The creation time in RFC 3339.
    pub created_at: String,
    /// The first state.
    pub anchor: EmbeddedAnchor,
}

/// An anchor in Base64, encrypted like the other objects of its archive.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct EmbeddedAnchor(String);

impl EmbeddedAnchor {
    /// Encodes the anchor of a state with the store's key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if encryption fails.
    pub fn new(store: &Store, state: State) -> Result<Self, Error> {
        let stored = store.encrypt(&path(store), &Batch::anchor(state).encode())?;
        Ok(Self(BASE64_STANDARD.encode(stored)))
    }

    /// `None` if the anchor was written with another key, or in an unknown format.
    fn state(&self, store: &Store) -> Option<State> {
        let object = store.display(&path(store));
        let mut bytes = Vec::new();
        let stored = BASE64_STANDARD.decode(&self.0).ok()?;
        let mut reader = decrypt(store.key.as_ref(), &*stored, &object).ok()?;
        reader.read_to_end(&mut bytes).ok()?;
        Some(Batch::decode(&object, &bytes).ok()?.begin)
    }
}

/// A branch point.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Branch {
    /// The parent timeline.
    pub timeline: TimelineId,
    /// The parent's index of the last shared commit.
    pub index: u64,
}

/// Why a timeline was created.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The cluster shares no history with the archive.
    New,
    /// A new cluster was restored from the parent. Unlike in other cases, its indexes restart.
    Restore,
    /// `peers.json` recovery gave the cluster a new id.
    Recovery,
    /// The parent has entries that the cluster lacks, as happens when a data directory is copied.
    Divergence,
    /// The entries that follow the branch point could not be archived, or were lost from the store.
    Gap,
}

impl Record {
    /// Whether the first state includes a commit of the parent that arrived after the branch, as
    /// the last upload of a failed leader can. A cluster that still writes the parent makes commits
    /// that are newer than this record.
    pub(crate) fn includes_late(&self, commit: &State) -> bool {
        self.continues_parent
            && commit.data_index() <= self.start_index
            && Some(commit.time) <= timestamp::parse(&self.created_at)
    }

    fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_string(self).expect("a record has only strings and numbers");
        format!("{json}\n{:08x}\n", crc32fast::hash(json.as_bytes())).into_bytes()
    }

    /// The stored record as it would be without encryption, unless its anchor needs another key.
    pub(crate) fn decrypted(store: &Store) -> Result<Vec<u8>, Error> {
        let mut record = Self::read(store)?;
        if let Some(state) = record.anchor.state(store) {
            record.anchor = EmbeddedAnchor::new(&store.clone().with_key(None), state)?;
        }
        Ok(record.encode())
    }

    pub(crate) fn create(&self, store: &Store) -> Result<(), Error> {
        match store.create_at(&path(store), self.encode()) {
            Err(Error::Exists(_)) if Self::read(store).is_ok_and(|found| found == *self) => Ok(()),
            result => result,
        }
    }

    pub(crate) fn read(store: &Store) -> Result<Self, Error> {
        let corrupt = |what: &str| Error::corrupt(&store.display(&path(store)), &what);
        let bytes = store.get_at(&path(store))?;
        let text = String::from_utf8_lossy(&bytes);
        let (json, checksum) = text.split_once('\n').unwrap_or_default();
        if checksum != format!("{:08x}\n", crc32fast::hash(json.as_bytes())) {
            return Err(corrupt("checksum mismatch"));
        }
        let record: Self =
            serde_json::from_str(json).map_err(|error| corrupt(&error.to_string()))?;
        if record
            .parent
            .is_some_and(|parent| parent.timeline >= store.timeline())
        {
            return Err(corrupt("the parent is not an earlier timeline"));
        }
        Ok(record)
    }
}

fn path(store: &Store) -> object_store::path::Path {
    store.timelines_path(&format!("{}{RECORD_SUFFIX}", store.timeline()))
}

impl Timeline {
    /// The timeline's number.
    #[must_use]
    pub const fn id(&self) -> TimelineId {
        self.store.timeline()
    }

    /// The branch point, if the timeline has a parent.
    #[must_use]
    pub fn parent(&self) -> Option<Branch> {
        self.record.as_ref()?.parent
    }

    /// The highest index that has a tag of this kind.
    #[must_use]
    pub fn tagged(&self, kind: TagKind) -> Option<u64> {
        self.indexes(kind).max()
    }

    /// All indexes that have a tag of this kind.
    pub fn indexes(&self, kind: TagKind) -> impl Iterator<Item = u64> {
        let tags = self.tags.iter().filter(move |tag| tag.kind == kind);
        tags.map(|tag| tag.index)
    }

    /// The first state, if the timeline's creator has stored nothing but the record so far.
    #[must_use]
    pub fn reserved_for(&self) -> Option<State> {
        if self.head.is_some() || self.window_start() > 0 {
            return None;
        }
        self.first_state()
    }

    /// The first state, which is known even if all log objects are lost.
    #[must_use]
    pub fn first_state(&self) -> Option<State> {
        self.record.as_ref()?.anchor.state(&self.store)
    }

    /// Whether a snapshot was ever stored. If not, the timeline's writer was lost during the first
    /// upload, or is still at it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the listing fails.
    pub fn had_snapshot(&self) -> Result<bool, Error> {
        Ok(self.window_start() > 0 || !self.store.list(Folder::Snapshots, 0..u64::MAX)?.is_empty())
    }

    /// Reads the first byte of each object that a restore of the newest state downloads. That finds
    /// what a lifecycle rule has expired or moved to cold storage, whatever the database's size.
    ///
    /// # Errors
    ///
    /// Returns a [defect](Error::is_defect) for an unusable object, [`Error::OutOfReach`] if the
    /// objects do not lead to the end of the timeline, and [`Error::Store`] if a request fails.
    pub fn probe_newest(&self) -> Result<(), Error> {
        let store = &self.store;
        let lacks = |what| Error::OutOfReach(format!("timeline {} lacks {what}", self.id()));
        let end = self.head.and_then(|head| head.intact());
        let end = end.ok_or_else(|| lacks("a readable end"))?.index;
        let snapshot = store.list(Folder::Snapshots, 0..end + 1)?.pop();
        let snapshot = snapshot.ok_or_else(|| lacks("a snapshot"))?;
        store.probe(snapshot)?;
        let mut reached = log::state_at(store, snapshot.end())?.index;
        for name in store.list(Folder::Incrementals, reached..end)? {
            if name.start() == reached && name.end() <= end {
                store.probe(name)?;
                reached = name.end();
            }
        }
        for segment in log::segments(store, reached, end)? {
            if segment.name.start() <= reached && segment.last > reached {
                store.probe(segment.name)?;
                reached = segment.last;
            }
        }
        (reached >= end)
            .then_some(())
            .ok_or_else(|| lacks("a log object"))
    }

    /// Reads the first byte of the snapshot at `index`.
    ///
    /// # Errors
    ///
    /// As [`Self::probe_newest`].
    pub fn probe_snapshot(&self, index: u64) -> Result<(), Error> {
        self.store.probe(Name::Snapshot(index))
    }

    /// Stores the record again if it is in cold storage, or lacks the metadata from which it could
    /// be read there.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request fails.
    pub fn renew_record(&self) -> Result<(), Error> {
        if self.record.is_some() && self.store.renew_at(&path(&self.store))? {
            let object = self.store.display(&path(&self.store));
            tracing::info!(object, "stored a timeline's record again");
        }
        Ok(())
    }

    /// Whether retention has removed the whole timeline.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.window_start() == u64::MAX
    }

    pub(crate) fn window_start(&self) -> u64 {
        self.tagged(TagKind::WindowStart).unwrap_or(0)
    }

    pub(crate) fn reason(&self) -> Option<Reason> {
        self.record.as_ref().map(|record| record.reason)
    }

    /// Whether the commit at `data_index` lies past the branch point.
    pub(crate) fn has_grown_at(&self, data_index: u64) -> bool {
        let record = self.record.as_ref();
        record.is_none_or(|record| record.starts_ahead || data_index > record.start_index)
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timeline {}", self.id())?;
        if let Some(record) = &self.record {
            let reason = match record.reason {
                Reason::New => "for a new database",
                Reason::Restore => "after a restore",
                Reason::Recovery => "after a recovery of the quorum",
                Reason::Divergence => "after a divergence",
                Reason::Gap => "after a gap",
            };
            write!(
                f,
                ", created {} by {} {reason}",
                record.created_at, record.created_by
            )?;
        }
        if let Some(Branch { timeline, index }) = self.parent() {
            write!(f, ", branched from timeline {timeline} at index {index}")?;
        }
        match self.head.and_then(|head| head.state) {
            Some(state) => write!(f, ", last commit {}", timestamp::text(state.time)),
            None => f.write_str(", no readable data"),
        }
    }
}

pub(crate) const RECORD_SUFFIX: &str = ".history";
