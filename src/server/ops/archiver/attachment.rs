//! A leader's position on its timeline: appends log objects, and tracks which page file is due.

use std::time::{Duration, Instant, SystemTime};

use wallaby_archive::log::{self, Head};
use wallaby_archive::{
    BATCH_ENTRIES_MAX, Batch, Folder, Name, PageSet, State, Store, Tag, TagKind, Timeline,
    timestamp,
};

use super::context::{ArchiveError, ArchiveOptions, Context};
use super::history;
use wallaby_replica::Deltas;
use wallaby_runtime::health::reported::Watchdog;
use wallaby_runtime::status::counters::NodeCounter;

/// The end of the timeline that this node writes.
pub(super) struct Attachment {
    pub(super) store: Store,
    /// The state at the end of the archived log.
    pub(super) state: State,
    /// The index of the newest snapshot.
    pub(super) snapshot: Option<u64>,
    /// Whether this attachment created the timeline and has not stored a snapshot yet.
    pub(super) is_new: bool,
    /// The difference between this node's clock and the store's, at the last upload.
    pub(super) clock_skew: Duration,
    /// The log objects of earlier attachments that no page file covers.
    pub(super) inherited: usize,
    /// When this attachment uploaded `last`, by this node's clock.
    uploaded_at: Option<SystemTime>,
    /// The log object of the last upload attempt.
    attempted: Option<Name>,
    /// The sequence number of the next log object.
    sequence: u64,
    /// The last log object, unless a page file had superseded it before this attachment began.
    last: Option<Name>,
    /// The page file that the next incremental one builds on; `None` if a snapshot is needed.
    base: Option<u64>,
    /// The pages that changed since the last page file.
    changed: PageSet,
    /// The pages that changed since the last upload began. They replace `changed` if it succeeds.
    changed_meanwhile: PageSet,
    pages_at: Instant,
    /// The newest snapshot's age at an instant. Schedules use only the monotonic clock from there.
    snapshot_age: (Duration, Instant),
}

impl Attachment {
    /// Starts on a timeline that has no objects yet.
    pub(super) fn start(store: Store, state: State) -> Self {
        Self {
            store,
            state,
            snapshot: None,
            is_new: true,
            clock_skew: Duration::ZERO,
            inherited: 0,
            uploaded_at: None,
            attempted: None,
            sequence: 0,
            last: None,
            base: None,
            changed: PageSet::default(),
            changed_meanwhile: PageSet::default(),
            pages_at: Instant::now(),
            snapshot_age: (Duration::ZERO, Instant::now()),
        }
    }

    /// Continues a timeline. A defect in its newest objects only makes a snapshot due.
    pub(super) fn resume(
        timeline: &Timeline,
        state: State,
        next: Name,
    ) -> Result<Self, ArchiveError> {
        let mut attachment = Self::start(timeline.store.clone(), state);
        attachment.is_new = false;
        if let Name::Log { sequence, .. } = next {
            attachment.sequence = sequence;
        }
        match attachment.read_page_files() {
            Err(error) if !error.is_defect() => Err(error.into()),
            _ => Ok(attachment),
        }
    }

    fn read_page_files(&mut self) -> Result<(), wallaby_archive::Error> {
        let store = &self.store;
        let end = self.state.index;
        self.snapshot = store
            .list(Folder::Snapshots, 0..end + 1)?
            .pop()
            .map(Name::end);
        let Some(mut base) = self.snapshot else {
            return Ok(());
        };
        // A wrong wall clock can cause one early snapshot, or delay one by at most its interval.
        let taken_at = timestamp::system_time(log::state_at(store, base)?.time);
        self.snapshot_age.0 = taken_at.elapsed().unwrap_or_else(|ahead| ahead.duration());
        for name in store.list(Folder::Incrementals, base..end)? {
            if name.start() == base && name.end() <= end {
                base = name.end();
            }
        }
        let mut reached = base;
        for segment in log::segments(store, base, end)? {
            if segment.name.start() <= reached && segment.last > reached {
                self.changed.add(&log::read(store, segment.name)?);
                self.inherited += 1;
                reached = segment.last;
                self.last = Some(segment.name);
            }
        }
        self.base = (reached >= end).then_some(base);
        Ok(())
    }

    /// Whether a snapshot and an unbroken log lead to the attachment's state.
    pub(super) const fn is_restorable(&self) -> bool {
        self.base.is_some()
    }

    pub(super) const fn head(&self) -> Head {
        let index = self.state.index;
        let sequence = self.sequence;
        Head {
            index,
            state: Some(self.state),
            next: Name::Log {
                after: index,
                sequence,
            },
        }
    }

    /// Returns whether the newest snapshot and the last log object still exist, and measures the
    /// clock skew with the latter.
    pub(super) fn check_stored(&mut self) -> Result<bool, wallaby_archive::Error> {
        if let Some(last) = self.last {
            let Some(stored_at) = self.store.stored_at(last)? else {
                return Ok(false);
            };
            let skew = stored_at.duration_since(self.uploaded_at.unwrap_or(stored_at));
            self.clock_skew = skew.unwrap_or_else(|negative| negative.duration());
        }
        let size = self
            .snapshot
            .map(|index| self.store.size(Name::Snapshot(index)));
        Ok(size.transpose()? != Some(None))
    }

    /// Uploads the applied commits or, with `upto`, exactly the entries up to that index.
    pub(super) fn append(
        &mut self,
        context: &Context,
        upto: Option<u64>,
        watchdog: &Watchdog,
    ) -> Result<(), ArchiveError> {
        // The end is fixed first. Under load there are new commits after every upload, and chasing
        // them would create an object per commit.
        let database = &context.database;
        let end = upto.unwrap_or(database.archiving().applied_state()?.index);
        let batch_bytes = context.policy.log_object_bytes;
        while self.state.index < end {
            let limit = self.state.index + BATCH_ENTRIES_MAX;
            let deltas =
                database
                    .archiving()
                    .deltas_after(self.state.index, end.min(limit), batch_bytes)?;
            let deltas = deltas.map_or_else(|| self.skip_purged(context, end.min(limit)), Ok)?;
            let can_wait = upto.is_none() && deltas.entries.is_empty() && deltas.last == end;
            if can_wait || deltas.last == self.state.index {
                break;
            }
            let batch = Batch {
                begin: self.state,
                last: deltas.last,
                entries: deltas.entries,
            };
            let mut time = self.state.time;
            for commit in batch.commits() {
                if commit.time < std::mem::replace(&mut time, commit.time) {
                    Tag::create(&self.store, commit.index, TagKind::ClockStep)?;
                }
            }
            let name = self.head().next;
            let is_retry = self.attempted.replace(name) == Some(name);
            self.put(context, name, &batch)?;
            self.changed_meanwhile.add(&batch);
            self.changed.merge(&self.changed_meanwhile);
            self.state = batch.state_at(batch.last);
            self.sequence += 1;
            self.last = Some(name);
            // After a lost response, the object is older than the request that succeeded.
            self.uploaded_at = (!is_retry).then(SystemTime::now);
            watchdog.reset();
        }
        Ok(())
    }

    /// Covers purged entries if none of them was a commit, as on a node that joined an idle
    /// cluster.
    fn skip_purged(&self, context: &Context, limit: u64) -> Result<Deltas, ArchiveError> {
        let last = context
            .database
            .archiving()
            .applied_state()?
            .purged
            .min(limit);
        if last <= self.state.index || !history::can_continue(context, &self.state)? {
            return Err(ArchiveError::Detached);
        }
        let entries = Vec::new();
        Ok(Deltas { entries, last })
    }

    /// Whether a snapshot is due. `requested` is an index that the newest snapshot must exceed.
    pub(super) fn is_snapshot_due(&self, options: &ArchiveOptions, requested: Option<u64>) -> bool {
        let age = self
            .snapshot_age
            .0
            .saturating_add(self.snapshot_age.1.elapsed());
        let is_scheduled = age >= options.retention.snapshot_interval && !self.changed.is_empty();
        is_scheduled || self.base.is_none() || requested >= self.snapshot
    }

    /// Whether pages have changed and the last page file is at least `interval` old.
    pub(super) fn is_incremental_due(&self, interval: Duration) -> bool {
        !self.changed.is_empty() && self.pages_at.elapsed() >= interval
    }

    /// Stores the anchor for a page file at the current index. Returns the file's name and, for an
    /// incremental file, its pages.
    pub(super) fn begin_page_file(
        &mut self,
        context: &Context,
        is_snapshot: bool,
    ) -> Result<(Name, Option<PageSet>), ArchiveError> {
        self.store_anchor(context)?;
        let last = self.state.index;
        self.changed_meanwhile = PageSet::default();
        self.pages_at = Instant::now();
        Ok(match self.base {
            Some(after) if !is_snapshot && after < last => (
                Name::Incremental { after, last },
                Some(self.changed.clone()),
            ),
            _ => (Name::Snapshot(last), None),
        })
    }

    pub(super) fn store_anchor(&self, context: &Context) -> Result<(), wallaby_archive::Error> {
        let name = Name::Anchor(self.state.index);
        match self.put(context, name, &Batch::anchor(self.state)) {
            // An earlier attempt has stored the same state.
            Err(wallaby_archive::Error::Exists(_)) => Ok(()),
            result => result,
        }
    }

    /// Records that the page file of [`Attachment::begin_page_file`] has been stored.
    pub(super) fn finish_page_file(&mut self, name: Name) {
        self.base = Some(name.end());
        self.inherited = 0;
        self.changed = self.changed_meanwhile.clone();
        if let Name::Snapshot(index) = name {
            self.snapshot = Some(index);
            self.is_new = false;
            self.snapshot_age = (Duration::ZERO, self.pages_at);
        }
    }

    fn put(
        &self,
        context: &Context,
        name: Name,
        batch: &Batch,
    ) -> Result<(), wallaby_archive::Error> {
        let bytes = batch.encode();
        let counters = context.database.counters();
        let started = Instant::now();
        self.store.put(name, &bytes)?;
        context.policy.limits.record_upload(started.elapsed());
        counters.add(NodeCounter::ArchivedBytes, bytes.len() as u64);
        counters.count(NodeCounter::ArchivedBatches);
        Ok(())
    }
}
