//! A frozen view of the database at one place in the log, and how it is read in runs of pages.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::frontier::FrontierState;
use super::manifest::Manifest;
use crate::api::blocking::blocking;
use pages::{Image, Outlook};
use wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

/// A page as redo and injection take it.
pub(crate) type PageImage<'a> = (PageNumber, Cow<'a, [u8]>);

/// An image with its place in the log. While it lives no checkpoint runs on this node.
pub(crate) struct FrozenImage {
    /// `None` once it was taken back or given back.
    image: Arc<RwLock<Option<Image>>>,
    is_released: AtomicBool,
    state: FrontierState,
    page_size: PageSize,
    page_count: PageCount,
    hash: DatabaseHash,
}

/// The images that were handed out: while one lives no checkpoint runs, and the WAL must not fill
/// the disk, so they can be taken back.
#[derive(Default)]
pub(crate) struct Freezes {
    images: Mutex<Vec<Weak<RwLock<Option<Image>>>>>,
    longest_ns: AtomicU64,
    longest_checkpoint_ns: AtomicU64,
}

impl Freezes {
    /// Freezes an image of this state; on the owner thread.
    pub(crate) fn hold<E>(
        &self,
        image: impl FnOnce() -> Result<Image, E>,
        state: FrontierState,
    ) -> Result<FrozenImage, E> {
        let begun = Instant::now();
        let image = image()?;
        let (page_size, page_count, hash) = (image.page_size(), image.page_count(), image.hash());
        let image = Arc::new(RwLock::new(Some(image)));
        let mut images = self.images.lock();
        images.retain(|image| image.strong_count() > 0);
        images.push(Arc::downgrade(&image));
        drop(images);
        note(&self.longest_ns, begun.elapsed());
        Ok(FrozenImage {
            image,
            is_released: AtomicBool::new(false),
            state,
            page_size,
            page_count,
            hash,
        })
    }

    /// Takes all images back; waits for runs that are being read.
    pub(crate) fn revoke(&self) {
        let mut images = self.images.lock();
        for image in std::mem::take(&mut *images) {
            if let Some(image) = image.upgrade() {
                *image.write() = None;
            }
        }
    }

    /// A checkpoint has taken so long.
    pub(crate) fn checkpointed(&self, took: Duration) {
        note(&self.longest_checkpoint_ns, took);
    }

    /// The longest time that a checkpoint has kept the owner thread from its other work.
    pub(crate) fn longest_checkpoint(&self) -> Duration {
        Duration::from_nanos(self.longest_checkpoint_ns.load(Ordering::Relaxed))
    }

    /// The longest time that a freeze has kept the owner thread from its other work.
    pub(crate) fn longest(&self) -> Duration {
        Duration::from_nanos(self.longest_ns.load(Ordering::Relaxed))
    }
}

fn note(longest_ns: &AtomicU64, took: Duration) {
    let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
    longest_ns.fetch_max(took, Ordering::Relaxed);
}

impl FrozenImage {
    /// What the image is of; `None` before anything was applied.
    pub(crate) fn manifest(&self) -> Option<Manifest> {
        Some(Manifest {
            applied: self.state.fence.settled()?,
            data: self.state.fence.last_data,
            membership: self.state.settled_membership().clone(),
            page_size: self.page_size,
            page_count: self.page_count,
            hash: self.hash,
        })
    }

    pub(crate) fn page_size(&self) -> PageSize {
        self.page_size
    }

    pub(crate) fn page_count(&self) -> PageCount {
        self.page_count
    }

    /// Whether the image was taken back while it was still wanted.
    pub(crate) fn is_revoked(&self) -> bool {
        !self.is_released.load(Ordering::Acquire) && self.look(|_| Ok(())).is_err()
    }

    /// Gives the image back: nothing is frozen any longer.
    pub(crate) fn release(&self) {
        self.is_released.store(true, Ordering::Release);
        *self.image.write() = None;
    }

    /// The recorded hashes of these pages; zero for the lock-byte page and beyond the page count.
    pub(crate) fn hashes(&self, pages: impl Iterator<Item = u32>) -> io::Result<Vec<PageHash>> {
        self.look(|image| {
            let hash = |page| PageNumber::new(page).and_then(|page| image.page_hash(page));
            Ok(pages.map(|page| hash(page).unwrap_or_default()).collect())
        })
    }

    /// Reads one page and checks it against its recorded hash, which it returns; `None` if the
    /// page is damaged or cannot be read. Blocks.
    pub(crate) fn page(&self, page: PageNumber, into: &mut [u8]) -> io::Result<Option<PageHash>> {
        self.look(|image| {
            if let Err(error) = image.read(page, into) {
                tracing::warn!(page = page.number(), %error, "a page cannot be read");
                return Ok(None);
            }
            let hash = PageHash::of(page, into);
            Ok((image.page_hash(page) == Some(hash)).then_some(hash))
        })
    }

    /// Up to `RUN_BYTES` of whole pages from this page on; empty after the last. The lock-byte page
    /// reads as zeros. Blocks; also a moment for pages that are damaged, until they are mended.
    pub(crate) fn run(&self, from: u64) -> io::Result<Bytes> {
        let size = self.page_size;
        let last = u64::from(self.page_count.0);
        let pages = (RUN_BYTES / size.len()).max(1) as u64;
        let to = (from + pages - 1).min(last);
        let count = usize::try_from((to + 1).saturating_sub(from)).expect("at most one run");
        let mut bytes = vec![0; count * size.len()];
        let page = |number| u32::try_from(number).ok().and_then(PageNumber::new);
        let mut unread: Vec<(PageNumber, usize)> = (from..=to)
            .map(|number| page(number).expect("between 1 and the page count"))
            .zip((0..).step_by(size.len()))
            .collect();
        let patience = Instant::now() + CLIENT_PATIENCE;
        loop {
            let mut failed = None;
            // All of them, so that the damaged ones are asked for together.
            self.look(|held| {
                unread.retain(|(page, at)| {
                    let read = held.read(*page, &mut bytes[*at..*at + size.len()]);
                    read.map_err(|error| failed = Some(error)).is_err()
                });
                Ok(())
            })?;
            match failed {
                None => return Ok(Bytes::from(bytes)),
                Some(_) if self.wait_mended(&unread, patience)? => {}
                Some(error) => return Err(error),
            }
        }
    }

    /// Whether these pages are mended before the patience ends.
    fn wait_mended(&self, pages: &[(PageNumber, usize)], patience: Instant) -> io::Result<bool> {
        loop {
            std::thread::sleep(LOOK_AGAIN);
            // Whoever takes the image back is not kept waiting.
            let is = |outlook| {
                self.look(|held| Ok(pages.iter().any(|(page, _)| held.outlook(*page) == outlook)))
            };
            if is(Outlook::Bleak)? || Instant::now() >= patience {
                return Ok(false);
            }
            if !is(Outlook::Mending)? {
                return Ok(true);
            }
        }
    }

    /// How many pages a run has.
    pub(crate) fn pages_in(&self, run: &Bytes) -> u64 {
        (run.len() / self.page_size.len()) as u64
    }

    fn look<T>(&self, look: impl FnOnce(&Image) -> io::Result<T>) -> io::Result<T> {
        let image = self.image.read();
        match &*image {
            Some(image) => look(image),
            None => {
                let why = "the transfer was given up: the WAL has grown too large meanwhile";
                Err(io::Error::other(why))
            }
        }
    }
}

/// A frozen image that is read from beginning to end, for those outside this layer.
pub struct ImageReader {
    held: Arc<FrozenImage>,
    manifest: Manifest,
    next: u64,
}

impl ImageReader {
    pub(crate) fn new(held: FrozenImage) -> Option<Self> {
        let manifest = held.manifest()?;
        Some(Self {
            held: Arc::new(held),
            manifest,
            next: 1,
        })
    }

    /// What it is of.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads one page, compared with its hash. Blocks.
    ///
    /// # Errors
    ///
    /// The page is damaged, or the image was taken back because the WAL had grown too large.
    pub fn read(&self, page: PageNumber, into: &mut [u8]) -> io::Result<()> {
        let read = self.held.page(page, into)?;
        read.map(drop)
            .ok_or_else(|| io::Error::other(format!("page {page} is damaged")))
    }

    /// Writes all pages to a file. Those that are there already, from an earlier state, stay.
    /// Blocks.
    ///
    /// # Errors
    ///
    /// As for `read`, or the file cannot be read or written.
    pub fn copy_to(&self, file: &File) -> io::Result<()> {
        let page_size = self.manifest.page_size;
        let mut bytes = vec![0; page_size.len()];
        let there = file.metadata()?.len();
        let pages = (1..=self.page_count()).filter_map(PageNumber::new);
        for page in pages.filter(|page| *page != page_size.lock_byte_page()) {
            let offset = page.offset(page_size);
            if offset + bytes.len() as u64 <= there {
                file.read_exact_at(&mut bytes, offset)?;
                let recorded = self.held.hashes(std::iter::once(page.number()))?;
                if recorded == [PageHash::of(page, &bytes)] {
                    continue;
                }
            }
            self.read(page, &mut bytes)?;
            file.write_all_at(&bytes, offset)?;
        }
        Ok(())
    }

    /// Whether it was taken back because the WAL had grown too large.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.held.is_revoked()
    }

    /// Bytes per page.
    #[must_use]
    pub fn page_size(&self) -> u32 {
        self.manifest.page_size.bytes()
    }

    /// How many pages follow.
    #[must_use]
    pub fn page_count(&self) -> u32 {
        self.manifest.page_count.0
    }

    /// The last log index that is in the image.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.manifest.applied.index
    }

    /// The last log index that changed a page; images with equal ones are equal byte for byte.
    #[must_use]
    pub fn data_index(&self) -> u64 {
        self.manifest.data.map_or(0, |data| data.index)
    }

    /// The hash of all pages, 32 hexadecimal digits.
    #[must_use]
    pub fn database_hash(&self) -> String {
        self.manifest.hash.to_string()
    }

    /// How often the schema has changed, as SQLite counts it in page 1.
    ///
    /// # Errors
    ///
    /// As [`Self::read`].
    pub fn schema_cookie(&self) -> io::Result<u32> {
        let mut page = vec![0; self.manifest().page_size.len()];
        self.read(PageNumber::FIRST, &mut page)?;
        Ok(u32::from_be_bytes([page[40], page[41], page[42], page[43]]))
    }

    /// The next run of whole pages; `None` after the last one. Errors are texts for the log.
    pub async fn next(&mut self) -> Option<Result<Bytes, String>> {
        if self.next > u64::from(self.manifest.page_count.0) {
            return None;
        }
        let (held, from) = (Arc::clone(&self.held), self.next);
        Some(match blocking(move || held.run(from)).await {
            Ok(run) => {
                self.next += self.held.pages_in(&run);
                Ok(run)
            }
            Err(error) => Err(format!("reading page {from}: {error}")),
        })
    }
}

/// 1 MiB: long enough for the disk, short enough for one frame.
const RUN_BYTES: usize = 1 << 20;

/// A page comes from a peer within milliseconds; clients are not kept waiting for more.
pub(super) const CLIENT_PATIENCE: Duration = Duration::from_secs(2);
pub(super) const LOOK_AGAIN: Duration = Duration::from_millis(5);
