//! What a leader knows of the archive that it writes.

use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use archive::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, Batch, Copy, Kind, Name, PageSet, State};

use super::staged::Staged;
use super::{ArchiveError, ArchiveOptions, Route};
use crate::node::{Deltas, ImageReader, NodeCounter};

/// How far the archive is.
pub(super) struct Session {
    /// Up to where the log is archived.
    pub(super) state: State,
    /// The pages that changed after `pages_upto`.
    changed: PageSet,
    /// Up to where pages are archived.
    pages_upto: u64,
    pages_sent: Instant,
    whole_made: SystemTime,
    sending: Option<Sending>,
    /// Whether pages of an earlier session were on their way when this one looked at the archive.
    is_provisional: bool,
}

/// Pages on their way, and the name under which they arrive.
struct Sending(JoinHandle<Result<Name, ArchiveError>>);

impl Session {
    /// Goes on where the archive ends; `None`: there is none that one could go on with.
    pub(super) fn resume(route: &Route) -> Result<Option<Self>, ArchiveError> {
        let (store, (cluster, _, applied_index)) = (&route.store, route.node.identity()?);
        let is_provisional = route.is_sending.load(Ordering::Acquire);
        let Some(whole) = archive::wholes(store)?.pop() else {
            return Ok(None);
        };
        let mut pages_upto = whole.index;
        for name in store.list(Kind::Changes, whole.index + 1..u64::MAX)? {
            if name.first == pages_upto + 1 {
                pages_upto = name.last;
            }
        }
        let (mut state, mut changed) = (None::<State>, PageSet::default());
        for name in archive::log_after(store, pages_upto, u64::MAX)? {
            let upto = state.map_or(pages_upto, |state| state.index);
            if name.first > upto {
                break;
            }
            let batch = Batch::decode(name, &store.get(name)?)?;
            if batch.begin.cluster != cluster {
                return Err(ArchiveError::Foreign);
            }
            let mut next = state.unwrap_or(batch.begin);
            for (position, delta) in &batch.entries {
                if position.index > next.index {
                    next.pass(*position, delta, &mut changed);
                }
            }
            next.index = next.index.max(name.last);
            state = Some(next);
        }
        let Some(state) = state else {
            return Ok(None);
        };
        if state.index > applied_index || !is_in_log(route, &state)? {
            return Err(ArchiveError::Diverged);
        }
        tracing::info!(
            after = state.index,
            "this node archives the log from now on"
        );
        Ok(Some(Self {
            state,
            changed,
            pages_upto,
            pages_sent: Instant::now(),
            whole_made: UNIX_EPOCH + Duration::from_micros(whole.time.0),
            sending: None,
            is_provisional,
        }))
    }

    /// Begins an archive with all pages.
    pub(super) fn begin(route: &Route, keep: Duration) -> Result<Self, ArchiveError> {
        if route.is_sending.load(Ordering::Acquire) {
            return Err(ArchiveError::Sending);
        }
        let image = route.runtime.block_on(route.node.image())?;
        let state = state_of(route, &image)?;
        tracing::info!(after = state.index, "an archive begins");
        send_place(route, state)?;
        let mut session = Self {
            state,
            changed: PageSet::default(),
            pages_upto: 0,
            pages_sent: Instant::now(),
            whole_made: SystemTime::now(),
            sending: None,
            is_provisional: false,
        };
        session.send_image(route, image, None, keep);
        Ok(session)
    }

    /// Whether all pages have arrived once: before that nothing can be restored.
    pub(super) const fn has_copy(&self) -> bool {
        self.pages_upto > 0
    }

    /// Whether pages of this session are on their way.
    pub(super) const fn is_sending(&self) -> bool {
        self.sending.is_some()
    }

    /// Sends what was committed since, up to an entry. `false`: the log does not have it any more.
    pub(super) fn send_log(&mut self, route: &Route, upto: u64) -> Result<bool, ArchiveError> {
        // Under load there is always more by the time that the store has answered: whoever went on
        // with that would make an object of each commit, and never get to the pages.
        let (_, _, applied_index) = route.node.identity()?;
        let last = upto.min(applied_index);
        loop {
            let after = self.state.index;
            let end = after.saturating_add(BATCH_ENTRIES_MAX);
            let deltas = route.node.deltas_after(after, last.min(end), SEND_BYTES)?;
            let Some(deltas) = deltas else {
                return Ok(false);
            };
            // Entries without a delta can wait, unless a place in the log is needed just there.
            let is_needed = (upto != u64::MAX && deltas.last > after) || deltas.last == end;
            if deltas.entries.is_empty() && !is_needed {
                return Ok(true);
            }
            let mut next = self.state;
            for (position, delta) in &deltas.entries {
                next.pass(*position, delta, &mut self.changed);
            }
            next.index = deltas.last;
            send_batch(route, self.state, deltas)?;
            self.state = next;
        }
    }

    /// Sends pages if it is time for that. `false`: the archive is to be looked at anew, for the
    /// pages of an earlier session, or after a whole copy for another cluster that writes here.
    pub(super) fn send_pages(
        &mut self,
        route: &Route,
        options: &ArchiveOptions,
    ) -> Result<bool, ArchiveError> {
        if self.is_provisional {
            return Ok(route.is_sending.load(Ordering::Acquire));
        }
        if let Some(Sending(thread)) = self.sending.take() {
            if !thread.is_finished() {
                self.sending = Some(Sending(thread));
                return Ok(true);
            }
            let sent = thread.join().expect("it has no reason to panic");
            let name = sent.inspect_err(|error| {
                tracing::warn!(%error, "pages are not archived; they are sent anew");
            })?;
            self.pages_upto = name.last;
            if name.kind == Kind::Whole {
                return Ok(false);
            }
        }
        // One of the future was made when a clock was wrong.
        let age = self.whole_made.elapsed().unwrap_or(Duration::MAX);
        let is_whole = age >= options.whole_interval || route.is_outrun.load(Ordering::Acquire);
        let is_due = self.pages_sent.elapsed() >= options.changes_interval;
        if self.changed.is_empty() || !(is_whole || is_due) {
            return Ok(true);
        }
        let image = route.runtime.block_on(route.node.image())?;
        let state = state_of(route, &image)?;
        // Parts of a transaction are archived that is not in any image yet.
        if state.index < self.state.index {
            return Ok(true);
        }
        // The log goes on just where the pages end, and says there what their hash is.
        if !self.send_log(route, state.index)? {
            return Ok(true);
        }
        send_place(route, state)?;
        let changed = std::mem::take(&mut self.changed);
        self.pages_sent = Instant::now();
        if is_whole {
            self.whole_made = SystemTime::now();
        }
        self.send_image(route, image, (!is_whole).then_some(changed), options.keep);
        Ok(true)
    }

    /// Sends these pages of an image, or all, beside the log; after all, what is too old goes.
    fn send_image(
        &mut self,
        route: &Route,
        image: ImageReader,
        changed: Option<PageSet>,
        keep: Duration,
    ) {
        let (kind, first) = match changed {
            Some(_) => (Kind::Changes, self.pages_upto + 1),
            None => (Kind::Whole, 1),
        };
        let manifest = image.manifest();
        let last = manifest.applied.index;
        let copy = Copy {
            name: Name { kind, first, last },
            page_size: manifest.page_size,
            page_count: manifest.page_count,
            time: self.state.time,
        };
        let route = route.clone();
        route.is_sending.store(true, Ordering::Release);
        let thread = std::thread::Builder::new().name("archive-pages".to_owned());
        let thread = thread.spawn(move || {
            let is_staged = changed.is_none() && route.is_outrun.load(Ordering::Acquire);
            let sent = if is_staged {
                drop(image);
                send_staged(&route, copy)
            } else {
                let sent = send_frozen(&route, &copy, changed.as_ref(), &image);
                drop(image);
                sent.map(|()| copy.name)
            };
            route.is_sending.store(false, Ordering::Release);
            if changed.is_none() && sent.is_ok() {
                archive::expire(&route.store, keep)?;
            }
            sent
        });
        let thread = thread.expect("a node has started many threads before this one");
        self.sending = Some(Sending(thread));
    }
}

/// Sends pages while the database is frozen, and notes whether that took too long.
fn send_frozen(
    route: &Route,
    copy: &Copy,
    changed: Option<&PageSet>,
    image: &ImageReader,
) -> Result<(), ArchiveError> {
    let read = |page, into: &mut [u8]| image.read(page, into);
    let sent = copy.send(&route.store, changed, &route.node.options().data_dir, read);
    route.is_outrun.store(image.is_revoked(), Ordering::Release);
    Ok(sent?)
}

/// Sends all pages from a copy, which is of a later state.
fn send_staged(route: &Route, mut copy: Copy) -> Result<Name, ArchiveError> {
    // Without room for that, the next attempt is one without it.
    let staged = Staged::new(route).inspect_err(|_| {
        route.is_outrun.store(false, Ordering::Release);
    })?;
    // The log has gone on meanwhile. This says what the hash is just there.
    send_place(route, staged.state)?;
    copy.name.last = staged.state.index;
    copy.time = staged.state.time;
    copy.page_size = staged.manifest.page_size;
    copy.page_count = staged.manifest.page_count;
    copy.send(
        &route.store,
        None,
        &route.node.options().data_dir,
        |page, into| {
            let offset = page.offset(staged.manifest.page_size);
            staged.file.read_exact_at(into, offset)
        },
    )?;
    route.is_outrun.store(false, Ordering::Release);
    Ok(copy.name)
}

/// Whether the last change in the archive stands in this log; one that does not go back so far says
/// nothing.
fn is_in_log(route: &Route, state: &State) -> Result<bool, ArchiveError> {
    let Some(data) = state.data() else {
        return Ok(true);
    };
    let found = route.node.deltas_after(data.index - 1, data.index, 1)?;
    let mut entries = found.into_iter().flat_map(|found| found.entries);
    Ok(entries.all(|(position, delta)| state.comes_from(position, &delta)))
}

/// The state of an image.
pub(super) fn state_of(route: &Route, image: &ImageReader) -> Result<State, ArchiveError> {
    let (cluster, time, _) = route.node.identity()?;
    let manifest = image.manifest();
    let index = manifest.applied.index;
    Ok(State::at(
        cluster,
        index,
        manifest.data,
        manifest.hash,
        time,
    ))
}

/// Nothing but the state, for whoever begins just there.
fn send_place(route: &Route, state: State) -> Result<(), ArchiveError> {
    let deltas = Deltas {
        entries: Vec::new(),
        last: state.index,
    };
    send_batch(route, state, deltas)
}

fn send_batch(route: &Route, begin: State, deltas: Deltas) -> Result<(), ArchiveError> {
    let batch = Batch {
        begin,
        last: deltas.last,
        entries: deltas.entries,
    };
    let bytes = batch.encode();
    let counters = route.node.counters();
    counters.add(NodeCounter::ArchivedBytes, bytes.len() as u64);
    route.store.put(batch.name(), bytes, SystemTime::now())?;
    counters.count(NodeCounter::ArchivedBatches);
    Ok(())
}

/// Of the log at a time; a single entry may have more.
const SEND_BYTES: usize = 16 << 20;
const _: () = assert!(SEND_BYTES < BATCH_BYTES_MAX);
