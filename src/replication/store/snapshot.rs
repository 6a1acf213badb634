//! Pinned snapshots: consistent, read-only views of the database at one log position.

pub mod manifest;
pub mod received;
pub mod spool;

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::apply::applied_state::AppliedLogState;
use crate::settings::SettingsStore;
use crate::snapshot::manifest::Manifest;
use wallaby_pages::{DatabaseSnapshot, RepairState};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_wal::{
    DatabaseHash, PageCount, PageHash, PageNumber, PageSize, Settings, VersionVector,
};

/// A page number and its content, as passed to redo and injection.
pub type PageImage<'a> = (PageNumber, Cow<'a, [u8]>);

/// A snapshot together with its log position. While it is pinned, no checkpoint can complete on
/// this node.
pub struct PinnedSnapshot {
    /// `None` once the snapshot has been revoked or released.
    image: Arc<RwLock<Option<DatabaseSnapshot>>>,
    is_released: AtomicBool,
    state: AppliedLogState,
    settings: Settings,
    version_vector: VersionVector,
    page_size: PageSize,
    page_count: PageCount,
    hash: DatabaseHash,
}

/// Tracks pinned snapshots so that they can be revoked. A pinned snapshot blocks checkpoints, and
/// the WAL must not fill the disk.
#[derive(Default)]
pub struct SnapshotRegistry {
    images: Mutex<Vec<Weak<RwLock<Option<DatabaseSnapshot>>>>>,
    longest_pin_ns: AtomicU64,
    longest_checkpoint_ns: AtomicU64,
}

impl SnapshotRegistry {
    /// Pins a snapshot at `state`. Must be called on the writer thread.
    pub fn pin<E>(
        &self,
        image: impl FnOnce() -> Result<DatabaseSnapshot, E>,
        state: AppliedLogState,
        settings: &SettingsStore,
    ) -> Result<PinnedSnapshot, E> {
        let started = Instant::now();
        let image = image()?;
        let page_size = image.page_size();
        let page_count = image.page_count();
        let hash = image.hash();
        let image = Arc::new(RwLock::new(Some(image)));
        let mut images = self.images.lock();
        images.retain(|image| image.strong_count() > 0);
        images.push(Arc::downgrade(&image));
        drop(images);
        record_max(&self.longest_pin_ns, started.elapsed());
        Ok(PinnedSnapshot {
            image,
            is_released: AtomicBool::new(false),
            settings: settings.export(state.fence.last_applied.map_or(0, |applied| applied.index)),
            version_vector: settings.version_vector(),
            state,
            page_size,
            page_count,
            hash,
        })
    }

    /// Revokes all pinned snapshots, after waiting for reads in progress.
    pub(crate) fn revoke(&self) {
        let mut images = self.images.lock();
        for image in std::mem::take(&mut *images) {
            if let Some(image) = image.upgrade() {
                *image.write() = None;
            }
        }
    }

    /// Records the duration of one checkpoint step.
    pub(crate) fn record_checkpoint_time(&self, elapsed: Duration) {
        record_max(&self.longest_checkpoint_ns, elapsed);
    }

    /// The longest time for which a checkpoint step has blocked the writer thread.
    pub fn longest_checkpoint(&self) -> Duration {
        Duration::from_nanos(self.longest_checkpoint_ns.load(Ordering::Relaxed))
    }

    /// The longest time for which pinning a snapshot has blocked the writer thread.
    pub fn longest_pin(&self) -> Duration {
        Duration::from_nanos(self.longest_pin_ns.load(Ordering::Relaxed))
    }
}

fn record_max(longest_pin_ns: &AtomicU64, elapsed: Duration) {
    let elapsed = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
    longest_pin_ns.fetch_max(elapsed, Ordering::Relaxed);
}

impl PinnedSnapshot {
    /// The manifest of the snapshot, or `None` if no entry has been applied.
    pub fn manifest(&self) -> Option<Manifest> {
        Some(Manifest {
            applied: self.state.fence.materialized()?,
            data: self.state.fence.last_data,
            membership: self.state.materialized_membership().clone(),
            settings: self.settings,
            version_vector: self.version_vector.clone(),
            page_size: self.page_size,
            page_count: self.page_count,
            hash: self.hash,
        })
    }

    /// The size of the snapshot's pages.
    pub fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// The number of pages of the database at the snapshot.
    pub fn page_count(&self) -> PageCount {
        self.page_count
    }

    /// The number of pages without the trailing pages of a load. Blocks.
    pub fn header_page_count(&self) -> io::Result<PageCount> {
        Ok(wallaby_pages::header_page_count(
            &self.pages(1, 1)?,
            self.page_count,
        ))
    }

    /// Whether the snapshot was revoked before its user released it.
    pub fn is_revoked(&self) -> bool {
        !self.is_released.load(Ordering::Acquire) && self.with_image(|_| Ok(())).is_err()
    }

    /// Unpins the snapshot, which lets checkpoints proceed.
    pub fn release(&self) {
        self.is_released.store(true, Ordering::Release);
        *self.image.write() = None;
    }

    /// The recorded hashes of `pages`. The lock-byte page and pages beyond the end have hash zero.
    pub fn hashes(&self, pages: impl Iterator<Item = u32>) -> io::Result<Vec<PageHash>> {
        self.with_image(|image| {
            let hash = |page| PageNumber::new(page).and_then(|page| image.page_hash(page));
            Ok(pages.map(|page| hash(page).unwrap_or_default()).collect())
        })
    }

    /// Reads one page and verifies it against its recorded hash. Returns the hash, or `None` if the
    /// page is corrupt or unreadable. Blocks.
    pub fn page(&self, page: PageNumber, into: &mut [u8]) -> io::Result<Option<PageHash>> {
        self.with_image(|image| {
            if let Err(error) = image.read(page, into) {
                tracing::warn!(page = page.number(), %error, "failed to read a page");
                return Ok(None);
            }
            let hash = PageHash::of(page, into);
            Ok((image.page_hash(page) == Some(hash)).then_some(hash))
        })
    }

    /// Reads a run of consecutive pages, up to `RUN_BYTES`, starting at page `from`.
    ///
    /// The result is empty past the last page. The lock-byte page reads as zeros. Blocks, and waits
    /// briefly for corrupt pages to be repaired.
    pub fn run(&self, from: u64) -> io::Result<Bytes> {
        self.pages(from, (RUN_BYTES / self.page_size.len()).max(1) as u64)
    }

    /// Like [`Self::run`], for at most this number of `pages`.
    pub fn pages(&self, from: u64, pages: u64) -> io::Result<Bytes> {
        let size = self.page_size;
        let last = u64::from(self.page_count.0);
        let to = (from + pages - 1).min(last);
        let count = usize::try_from((to + 1).saturating_sub(from)).expect("at most one run");
        let mut bytes = vec![0; count * size.len()];
        let Some(first) = u32::try_from(from).ok().and_then(PageNumber::new) else {
            return Ok(Bytes::new());
        };
        let unread = self.with_image(|pinned| Ok(pinned.read_run(first, &mut bytes)))?;
        let place =
            |page: PageNumber| (page, (page.number() - first.number()) as usize * size.len());
        let mut unread = Vec::from_iter(unread.into_iter().map(place));
        let deadline = Instant::now() + REPAIR_WAIT_TIMEOUT;
        loop {
            let mut failed = None;
            // Try every page, so that all corrupt pages are requested from peers together.
            self.with_image(|pinned| {
                unread.retain(|(page, at)| {
                    let read = pinned.read(*page, &mut bytes[*at..*at + size.len()]);
                    read.map_err(|error| failed = Some(error)).is_err()
                });
                Ok(())
            })?;
            match failed {
                None => return Ok(Bytes::from(bytes)),
                Some(_) if self.wait_for_repair(&unread, deadline)? => {}
                Some(error) => return Err(error),
            }
        }
    }

    /// Waits for `pages` to be repaired. Returns `false` if repair fails or `deadline` passes.
    fn wait_for_repair(
        &self,
        pages: &[(PageNumber, usize)],
        deadline: Instant,
    ) -> io::Result<bool> {
        loop {
            std::thread::sleep(REPAIR_POLL_INTERVAL);
            // Hold the lock only briefly, so that a revocation is not delayed.
            let is = |outlook| {
                self.with_image(|pinned| {
                    Ok(pages
                        .iter()
                        .any(|(page, _)| pinned.repair_state(*page) == outlook))
                })
            };
            if is(RepairState::Failed)? || Instant::now() >= deadline {
                return Ok(false);
            }
            if !is(RepairState::InProgress)? {
                return Ok(true);
            }
        }
    }

    /// The number of pages in `run`.
    fn pages_in(&self, run: &Bytes) -> u64 {
        (run.len() / self.page_size.len()) as u64
    }

    fn with_image<T>(
        &self,
        with_image: impl FnOnce(&DatabaseSnapshot) -> io::Result<T>,
    ) -> io::Result<T> {
        let image = self.image.read();
        match &*image {
            Some(image) => with_image(image),
            None => {
                let reason = "the snapshot was revoked because the WAL grew too large, or the \
                    database was closed";
                Err(io::Error::other(reason))
            }
        }
    }
}

/// Reads a pinned snapshot, sequentially or page by page.
pub struct SnapshotReader {
    pinned: Arc<PinnedSnapshot>,
    manifest: Manifest,
    next: u64,
}

impl SnapshotReader {
    /// Reads `pinned` from its first page. Returns `None` if it has no log position yet.
    pub fn new(pinned: PinnedSnapshot) -> Option<Self> {
        let manifest = pinned.manifest()?;
        Some(Self {
            pinned: Arc::new(pinned),
            manifest,
            next: 1,
        })
    }

    /// The log position, membership, size and hash of the snapshot.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads one page and verifies its hash. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the page is corrupt, or if the snapshot was revoked because the WAL grew too large.
    pub fn read(&self, page: PageNumber, into: &mut [u8]) -> io::Result<()> {
        let read = self.pinned.page(page, into)?;
        read.map(drop)
            .ok_or_else(|| io::Error::other(format!("page {page} is corrupt")))
    }

    /// Writes all pages to `file`, skipping pages that it already has from an earlier copy. Blocks.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`], or if `file` cannot be read or written.
    pub fn copy_to(&self, file: &File) -> io::Result<()> {
        let page_size = self.manifest.page_size;
        let mut bytes = vec![0; page_size.len()];
        let file_bytes = file.metadata()?.len();
        let pages = (1..=self.page_count()).filter_map(PageNumber::new);
        for page in pages.filter(|page| *page != page_size.lock_byte_page()) {
            let offset = page.offset(page_size);
            if offset + bytes.len() as u64 <= file_bytes {
                file.read_exact_at(&mut bytes, offset)?;
                let recorded = self.pinned.hashes(std::iter::once(page.number()))?;
                if recorded == [PageHash::of(page, &bytes)] {
                    continue;
                }
            }
            self.read(page, &mut bytes)?;
            file.write_all_at(&bytes, offset)?;
        }
        Ok(())
    }

    /// Whether the snapshot was revoked because the WAL grew too large.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.pinned.is_revoked()
    }

    /// The page size in bytes.
    #[must_use]
    pub fn page_size(&self) -> u32 {
        self.manifest.page_size.bytes()
    }

    /// The number of pages in the snapshot.
    #[must_use]
    pub fn page_count(&self) -> u32 {
        self.manifest.page_count.0
    }

    /// The last log index that the snapshot includes.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.manifest.applied.index
    }

    /// The last log index that changed a page. Snapshots with the same data index are identical.
    #[must_use]
    pub fn data_index(&self) -> u64 {
        self.manifest.data.map_or(0, |data| data.index)
    }

    /// The database hash as 32 hexadecimal digits.
    #[must_use]
    pub fn database_hash(&self) -> String {
        self.manifest.hash.to_string()
    }

    /// Whether the database is still in its initial state. Its size alone is not enough: a backup
    /// without tables also has one page, but loading it changes the schema cookie at offset 40.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`].
    pub fn is_untouched(&self) -> io::Result<bool> {
        let mut page = vec![0; self.manifest().page_size.len()];
        self.read(PageNumber::FIRST, &mut page)?;
        let page_count = wallaby_pages::header_page_count(&page, self.manifest.page_count);
        Ok(page[40..44] == [0; 4] && page_count == PageCount(1))
    }

    /// Returns the next run of consecutive pages, or `None` after the last page.
    ///
    /// Yields an error if a corrupt page is not repaired in time, or if the snapshot was revoked.
    pub async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.next > u64::from(self.manifest.page_count.0) {
            return None;
        }
        let pinned = Arc::clone(&self.pinned);
        let from = self.next;
        Some(match blocking(move || pinned.run(from)).await {
            Ok(run) => {
                self.next += self.pinned.pages_in(&run);
                Ok(run)
            }
            Err(error) => Err(io::Error::other(format!(
                "failed to read page {from}: {error}"
            ))),
        })
    }
}

/// Large enough for efficient disk reads, and small enough for one transport frame.
const RUN_BYTES: usize = 64 << 10;

/// How long a request waits for a page repair. A peer normally supplies the page in milliseconds.
pub(crate) const REPAIR_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(5);
