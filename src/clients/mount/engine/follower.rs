//! Applies the leader's updates to the local copy, and reports when that copy is out of date.
//!
//! Nothing can be appended while a local program has the write lock. Updates that arrive then are
//! not buffered: the mount pauses them, and asks again after the transaction.

use std::time::{Duration, Instant};

use crate::engine::copy::{Injection, LocalCopy, Version};
use crate::files::cache::{CacheError, Location};
use crate::leader::connection::Outbox;
use wallaby_mount_protocol::{MountMessage, Page, Update};
use wallaby_wal::{DatabaseHash, Delta, PageCount, PageHash, PageNumber};

#[derive(Default)]
enum Stream {
    #[default]
    Off,
    Requested,
    /// The mount follows the leader, and is between two commits.
    Idle,
    /// The mount has received a part of a commit. The hash is that of the database with the pages
    /// so far.
    Commit(Injection, DatabaseHash),
    Comparison(Comparison),
}

/// The receiver of the leader's updates, which keeps the local copy up to date.
#[derive(Default)]
pub(crate) struct Follower {
    stream: Stream,
    /// Whether the local copy has a corrupt page. The next complete comparison repairs it.
    needs_repair: bool,
    /// When the cache last failed, unless it has accepted a commit since.
    failed_at: Option<Instant>,
    /// Whether the last heartbeat found the mount behind.
    is_late: bool,
    /// Whether the mount knows of a commit that it cannot apply for now.
    is_stuck: bool,
    /// Why the copy is out of date, as last logged.
    pub(crate) staleness: Option<String>,
}

impl Follower {
    /// Whether the copy is close enough to the leader's state to ask for the write lock or the
    /// lease.
    pub(crate) const fn keeps_up(&self) -> bool {
        matches!(self.stream, Stream::Idle | Stream::Commit(..)) && !self.is_late
    }

    /// Whether the mount follows the leader and is between commits, so that a program may append
    /// frames.
    pub(crate) const fn is_idle(&self) -> bool {
        matches!(self.stream, Stream::Idle)
    }

    pub(crate) const fn is_stuck(&self) -> bool {
        self.is_stuck
    }

    pub(crate) const fn is_appending(&self) -> bool {
        matches!(self.stream, Stream::Commit(..) | Stream::Comparison(_))
    }

    const fn has_failed(&self) -> bool {
        self.failed_at.is_some()
    }

    pub(crate) const fn repair(&mut self) {
        // A comparison in progress is not restarted. If it misses the corrupt page, the next read
        // of that page reports it again.
        self.needs_repair |= !matches!(self.stream, Stream::Requested | Stream::Comparison(_));
    }

    /// Asks the leader for updates if they have stopped, or if the copy needs a repair. No local
    /// transaction may be open.
    pub(crate) fn resume(&mut self, copy: &LocalCopy, outbox: &mut Outbox) {
        let is_due = match self.stream {
            Stream::Off => self
                .failed_at
                .is_none_or(|at| at.elapsed() >= RETRY_INTERVAL),
            Stream::Idle => self.needs_repair,
            _ => false,
        };
        if is_due && outbox.is_connected() {
            let is_usable = !self.needs_repair && copy.exists();
            outbox.send(&MountMessage::Follow(
                is_usable.then_some(copy.version.index),
            ));
            self.stream = Stream::Requested;
            self.is_stuck = self.has_failed();
        }
    }

    pub(crate) fn on_following(&mut self) {
        // The stream does not become idle before a repair, because a program could then begin to
        // write, and interrupt it.
        self.stream = if self.needs_repair {
            Stream::Comparison(Comparison::default())
        } else {
            Stream::Idle
        };
    }

    pub(crate) fn on_disconnect(&mut self, cause: &dyn std::fmt::Display) {
        self.stream = Stream::Off;
        self.is_late = false;
        self.report(Some(format!("the mount has lost the leader: {cause}")));
    }

    /// Records whether the leader's heartbeat shows the local copy to be out of date, and logs a
    /// change. `writer` is the thread of the open local transaction, if any.
    pub(crate) fn on_heartbeat(&mut self, is_current: bool, is_behind: bool, writer: Option<u32>) {
        self.is_late = !is_current && is_behind;
        match (&self.stream, writer) {
            (Stream::Off, Some(pid)) if is_behind => self.report_blocked(pid),
            (Stream::Off | Stream::Requested, _) => {}
            _ if self.has_failed() => {}
            _ if is_current => self.report(None),
            _ => self.report(Some("the mount is late, and is catching up".to_owned())),
        }
    }

    /// Applies an update. Only a failure of the first copy is returned: later, programs depend on
    /// the mount, which therefore keeps running and tries again.
    pub(crate) fn on_update(
        &mut self,
        update: Update,
        writer: Option<u32>,
        copy: &mut LocalCopy,
        outbox: &mut Outbox,
    ) -> Result<(), CacheError> {
        if matches!(self.stream, Stream::Off | Stream::Requested) {
            return Ok(());
        }
        let stream = std::mem::take(&mut self.stream);
        if let Some(pid) = writer {
            outbox.send(&MountMessage::Pause);
            self.report_blocked(pid);
            return Ok(());
        }
        let ends_comparison = matches!(update, Update::Complete { .. });
        match apply(stream, update, copy, outbox) {
            Ok(next) => {
                self.stream = next;
                self.needs_repair &= !ends_comparison;
            }
            Err(error) if !copy.exists() => return Err(error),
            Err(error) => {
                outbox.send(&MountMessage::Pause);
                self.needs_repair |= !matches!(error, CacheError::Io(_) | CacheError::WalFull);
                copy.files.vitals.record_cache_error(&error);
                self.failed_at = Some(Instant::now());
                self.is_stuck = true;
                self.report(Some(error.to_string()));
            }
        }
        if self.is_idle() {
            (self.failed_at, self.is_stuck) = (None, false);
            outbox.send(&MountMessage::Applied(copy.version.index));
        }
        Ok(())
    }

    fn report_blocked(&mut self, pid: u32) {
        self.is_stuck = true;
        self.report(Some(format!(
            "process {pid} has an open write transaction that can no longer commit; end it"
        )));
    }

    fn report(&mut self, staleness: Option<String>) {
        match &staleness {
            _ if staleness == self.staleness => {}
            Some(cause) => tracing::warn!("the mount is out of date: {cause}"),
            None => tracing::info!("the mount is up to date"),
        }
        self.staleness = staleness;
    }
}

fn apply(
    stream: Stream,
    update: Update,
    copy: &mut LocalCopy,
    outbox: &mut Outbox,
) -> Result<Stream, CacheError> {
    let mut comparison = match (stream, &update) {
        (_, Update::Compare { first: 1, .. }) => Comparison::default(),
        (Stream::Comparison(comparison), _) => comparison,
        (stream, _) => {
            let Update::Delta(index, bytes) = update else {
                return Err(CacheError::Mismatch);
            };
            return apply_chunk(stream, index, &Delta::decode(bytes.into())?, copy);
        }
    };
    match update {
        Update::Compare { count, .. } => {
            comparison.compare(count, copy)?;
            let hashes = comparison.compared.iter().map(|hash| hash.0).collect();
            outbox.send(&MountMessage::Hashes(hashes));
        }
        Update::Pages(pages) => pages
            .into_iter()
            .try_for_each(|page| comparison.replace(page, copy))?,
        Update::Complete { index, hash } if hash == comparison.hash.0 => {
            return comparison.complete(index, copy).map(|()| Stream::Idle);
        }
        Update::Complete { .. } | Update::Delta(..) => return Err(CacheError::Mismatch),
    }
    Ok(Stream::Comparison(comparison))
}

fn apply_chunk(
    stream: Stream,
    index: u64,
    chunk: &Delta,
    copy: &mut LocalCopy,
) -> Result<Stream, CacheError> {
    let header = chunk.header();
    let page_count = chunk.header().page_count;
    let (mut frames, mut hash) = match stream {
        Stream::Commit(frames, hash) => (frames, hash),
        _ if header.hash_before != copy.version.hash => return Err(CacheError::Mismatch),
        _ => (copy.begin_injection()?, copy.hash_within(page_count)?),
    };
    for page in chunk.pages(|page, image| copy.read(page, image).map(drop)) {
        let (page, image) = page?;
        let new = frames.push(&copy.files.cache, page, image.into_owned())?;
        hash = hash.without(copy.hash(page)?).with(new);
    }
    if !header.chunk.is_last() {
        return Ok(Stream::Commit(frames, hash));
    }
    if hash != header.hash_after {
        return Err(CacheError::Mismatch);
    }
    copy.inject(
        frames,
        Version {
            index,
            hash,
            page_count,
        },
    )?;
    Ok(Stream::Idle)
}

/// A comparison with the leader's pages. The first copy takes the differences into its main file,
/// and a copy that programs read takes them as one commit.
#[derive(Default)]
struct Comparison {
    /// The number of pages that have been compared. `hash` is the sum of their hashes.
    page_count: PageCount,
    hash: DatabaseHash,
    /// The hashes of the latest range of pages, as the mount reported them to the leader.
    compared: Vec<PageHash>,
    frames: Option<Injection>,
    received_pages: u64,
}

impl Comparison {
    /// Hashes the next `count` pages of the local copy. The pages themselves are read, so that the
    /// leader replaces a corrupt one too.
    fn compare(&mut self, count: u32, copy: &LocalCopy) -> Result<(), CacheError> {
        let cache = &copy.files.cache;
        let mut image = vec![0; cache.page_size.len()];
        self.compared.clear();
        for _ in 0..count {
            self.page_count.0 = self.page_count.0.wrapping_add(1);
            let page = PageNumber::new(self.page_count.0).ok_or(CacheError::Mismatch)?;
            let hash = if copy.exists() {
                copy.read(page, &mut image).unwrap_or_default()
            } else {
                cache.adopt(page, &mut image)?
            };
            self.hash = self.hash.with(hash);
            self.compared.push(hash);
        }
        Ok(())
    }

    fn replace(
        &mut self,
        Page { number, image }: Page,
        copy: &mut LocalCopy,
    ) -> Result<(), CacheError> {
        let later = self.page_count.0.checked_sub(number);
        let old = later.and_then(|offset| self.compared.iter().nth_back(offset as usize));
        let known = PageNumber::new(number).zip(old.copied());
        let known = known.filter(|_| image.len() == copy.files.cache.page_size.len());
        let (page, old) = known.ok_or(CacheError::Mismatch)?;
        if copy.exists() && self.frames.is_none() {
            self.frames = Some(copy.begin_injection()?);
        }
        let new = match &mut self.frames {
            Some(frames) => frames.push(&copy.files.cache, page, image)?,
            None => copy.files.cache.write(page, Location::Main, &image)?,
        };
        self.hash = self.hash.without(old).with(new);
        self.received_pages += 1;
        Ok(())
    }

    fn complete(self, index: u64, copy: &mut LocalCopy) -> Result<(), CacheError> {
        let Self {
            hash,
            page_count,
            received_pages,
            ..
        } = self;
        let version = Version {
            index,
            hash,
            page_count,
        };
        match self.frames {
            Some(frames) => copy.inject(frames, version)?,
            // The leader always sends page 1, so only a copy that does not exist has no frames.
            None => copy.initialize(version)?,
        }
        let pages = page_count.0;
        tracing::info!(index, pages, received_pages, "caught up by comparing pages");
        Ok(())
    }
}

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
