//! Receives a differential snapshot from the leader.
//!
//! The receiver sends the hashes of its pages and writes the pages that differ to the spool, a file
//! that stages them until installation. The spooled pages and the unchanged local pages together
//! form the leader's database.
//!
//! The local pages come from a snapshot that stays frozen during the transfer, so they match the
//! hashes that were sent even if entries are applied meanwhile. Before installation, every page is
//! read again and checked against its hash, and the sum of the hashes is checked against the
//! manifest. A local page that fails the check is requested in the next attempt.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use super::snapshot_error::SnapshotReceiveError;
use super::snapshot_frame::{self as frame, Pages, ReceiverFrame, SenderFrame};
use super::transfers::{Transfer, Transfers};
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_runtime::error::Error;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::disk::reservation::Reservation;
use wallaby_store::disk::space::{DiskSpace, SnapshotShortage};
use wallaby_store::reply_cache::ReplyCache;
use wallaby_store::snapshot::PinnedSnapshot;
use wallaby_store::snapshot::manifest::Manifest;
use wallaby_store::snapshot::received::{ReceivedSnapshot, Resumption};
use wallaby_store::snapshot::spool::{INCOMING, IncomingPages};
use wallaby_store::writer_thread::WriterHandle;
use wallaby_transport::{FrameReader, FrameWriter};
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber};

/// Receives snapshots, one at a time.
pub struct SnapshotReceiver {
    dir: PathBuf,
    disk_space: Arc<DiskSpace>,
    /// The progress of the snapshots that this node sends and receives.
    pub transfers: Arc<Transfers>,
    counters: Arc<Counters<NodeCounter>>,
    resumption: Arc<tokio::sync::Mutex<Resumption>>,
}

/// The reply stream, shared by the futures that send hashes and acknowledgements.
type Replies<'a> = tokio::sync::Mutex<&'a mut FrameWriter>;

/// The state of a transfer while pages are being received.
struct ReceiveState {
    base: Option<PinnedSnapshot>,
    manifest: Manifest,
    /// Owns the spool until verification, so that an interrupted attempt leaves the spool open for
    /// the next one.
    resumption: OwnedMutexGuard<Resumption>,
    last: u32,
    received: u64,
}

impl SnapshotReceiver {
    /// A receiver that keeps its spool in the data directory `dir`.
    pub fn new(
        dir: PathBuf,
        disk_space: Arc<DiskSpace>,
        counters: Arc<Counters<NodeCounter>>,
    ) -> Self {
        Self {
            dir,
            disk_space,
            transfers: Arc::default(),
            counters,
            resumption: Arc::default(),
        }
    }

    /// Removes the spool of an interrupted transfer if it was last written more than `max_age`
    /// ago, in which case the node has caught up by other means.
    pub async fn remove_stale_spool(&self, max_age: Duration) {
        let resumption = Arc::clone(&self.resumption).try_lock_owned();
        let path = self.dir.join(INCOMING);
        let remove = move || {
            let Ok(mut resumption) = resumption else {
                return Ok(());
            };
            let modified = std::fs::metadata(&path).and_then(|found| found.modified());
            let age = modified.ok().and_then(|modified| modified.elapsed().ok());
            if age.is_some_and(|age| age > max_age) {
                resumption.pages = None;
                std::fs::remove_file(&path)?;
            }
            std::io::Result::Ok(())
        };
        if let Err(error) = blocking(remove).await {
            tracing::warn!(%error, "failed to remove stale snapshot spool");
        }
    }

    /// Receives and verifies a snapshot. `admit` validates its manifest. The caller installs the
    /// snapshot and sends the result frame.
    pub async fn receive(
        &self,
        (writer_thread, reply_cache): (&WriterHandle, &Arc<ReplyCache>),
        transfer: &Transfer,
        frames: &mut FrameReader,
        replies: &mut FrameWriter,
        admit: impl FnOnce(&Manifest) -> Result<(), SnapshotReceiveError>,
    ) -> Result<ReceivedSnapshot, SnapshotReceiveError> {
        let resumption = Arc::clone(&self.resumption).lock_owned().await;
        tracing::debug!("snapshot transfer requested by peer");
        let disk_space = Arc::clone(&self.disk_space);
        blocking(move || disk_space.check_snapshot_retry()).await?;
        let dir = self.dir.clone();
        let mut resumption = blocking(move || open_kept(&dir, resumption)).await?;
        let base = writer_thread.pin_snapshot().await;
        let count = resumption.pages.as_ref().map_or(0, IncomingPages::len);
        let count = u32::try_from(count).expect("page numbers are 32 bits");
        send(replies, &ReceiverFrame::Ready { kept: count }).await?;
        let SenderFrame::Manifest(manifest) = next(frames).await? else {
            return Err(SnapshotReceiveError::MissingManifest);
        };
        let manifest = Manifest::decode(&manifest)?;
        admit(&manifest)?;
        transfer.at(manifest.applied.index, None);
        transfer.phase("comparing");
        let pages = manifest.page_count.0;
        let size = manifest.page_size;
        tracing::info!(
            pages, kept = count, applied = %manifest.applied,
            "receiving snapshot from the leader"
        );
        if resumption.pages.as_ref().map(IncomingPages::page_size) != Some(size) {
            let dir = self.dir.clone();
            let create = move || {
                resumption.pages = None;
                resumption.pages = Some(IncomingPages::create(&dir, size)?);
                Ok::<_, Error>(resumption)
            };
            resumption = blocking(create).await?;
        } else if count > 0 {
            self.counters.count(NodeCounter::TransfersResumed);
        }
        let state = Arc::new(Mutex::new(ReceiveState {
            base: base.filter(|base| base.page_size() == size),
            manifest,
            resumption,
            last: 0,
            received: 0,
        }));
        let replies = tokio::sync::Mutex::new(replies);
        tokio::try_join!(
            send_hashes(&state, &replies),
            self.receive_pages((&state, reply_cache), transfer, frames, &replies),
        )?;
        let state = Arc::into_inner(state).expect("both futures have completed");
        verify(state.into_inner(), transfer, replies.into_inner()).await
    }

    /// Purges the log if the rest of the transfer and the installation need its space. If they
    /// still do not fit, deletes the spool, which would keep the disk full for other databases.
    async fn secure_space(
        &self,
        state: &Arc<Mutex<ReceiveState>>,
    ) -> Result<(), SnapshotReceiveError> {
        let check = || {
            let state = Arc::clone(state);
            let disk_space = Arc::clone(&self.disk_space);
            blocking(move || lock(&state).check_space(&disk_space))
        };
        if check().await.is_ok() {
            return Ok(());
        }
        // Purge as much as possible, because the snapshot replaces the whole log anyway.
        self.disk_space.purge_for(u64::MAX).await;
        let Err(shortage) = check().await else {
            return Ok(());
        };
        self.disk_space.set_snapshot_shortage(shortage);
        let state = Arc::clone(state);
        let path = self.dir.join(INCOMING);
        let removed = blocking(move || {
            // `state` holds the `resumption` lock, and this closure keeps it until the file is
            // removed. The next transfer therefore cannot begin earlier, even if this future is
            // dropped.
            let mut state = lock(&state);
            state.resumption.pages = None;
            disk_call(DiskTarget::Temporary, || std::fs::remove_file(path))
        });
        removed
            .await
            .map_err(Error::io("remove the snapshot spool"))?;
        Err(shortage.into())
    }

    async fn receive_pages(
        &self,
        (state, reply_cache): (&Arc<Mutex<ReceiveState>>, &Arc<ReplyCache>),
        transfer: &Transfer,
        frames: &mut FrameReader,
        replies: &Replies<'_>,
    ) -> Result<(), SnapshotReceiveError> {
        let mut acknowledged = 0;
        loop {
            self.secure_space(state).await?;
            let bytes = match next(frames).await? {
                SenderFrame::Pages(bytes) => bytes,
                SenderFrame::CachedReplies(chunk) => {
                    acknowledged += chunk.len() as u64 + 1;
                    let reply_cache = Arc::clone(reply_cache);
                    blocking(move || reply_cache.import_chunk(&chunk)).await;
                    send(
                        *replies.lock().await,
                        &ReceiverFrame::Acknowledged(acknowledged),
                    )
                    .await?;
                    continue;
                }
                SenderFrame::End => {
                    tracing::debug!("all snapshot pages received");
                    // The cached replies must be durable before the snapshot that contains their
                    // writes is installed.
                    let reply_cache = Arc::clone(reply_cache);
                    return Ok(blocking(move || reply_cache.sync()).await?);
                }
                SenderFrame::Manifest(_) => return Err(SnapshotReceiveError::DuplicateManifest),
            };
            let length = bytes.len();
            let state = Arc::clone(state);
            let (last, all, count) = blocking(move || lock(&state).take(&bytes)).await?;
            tracing::trace!(count, last, "snapshot pages written to the spool");
            self.counters.add(NodeCounter::PagesReceived, count);
            self.counters
                .add(NodeCounter::SnapshotBytesReceived, length as u64);
            transfer.advance(last.into(), all.into(), length);
            acknowledged += length as u64;
            send(
                *replies.lock().await,
                &ReceiverFrame::Acknowledged(acknowledged),
            )
            .await?;
        }
    }
}

/// Opens the spool of an interrupted transfer, unless it is already open. The spool is stored in
/// `resumption`, so the next attempt can use it even if the leader has given up on this one.
/// Blocks.
fn open_kept(
    dir: &Path,
    mut resumption: OwnedMutexGuard<Resumption>,
) -> Result<OwnedMutexGuard<Resumption>, Error> {
    if resumption.pages.is_none() || !dir.join(INCOMING).exists() {
        resumption.pages = IncomingPages::resume(dir)?;
    }
    Ok(resumption)
}

async fn verify(
    state: ReceiveState,
    transfer: &Transfer,
    replies: &mut FrameWriter,
) -> Result<ReceivedSnapshot, SnapshotReceiveError> {
    transfer.phase("verifying");
    let received = state.received;
    let applied = state.manifest.applied;
    let all = state.manifest.page_count.0.into();
    let started = Instant::now();
    let done = Arc::<AtomicU64>::default();
    let counter = Arc::clone(&done);
    let verifying = blocking(move || state.verify(&counter));
    let verified = with_progress(verifying, (&done, all), transfer, replies).await?;
    let elapsed = started.elapsed();
    let bytes = transfer.bytes();
    tracing::info!(received, bytes, %applied, ?elapsed, "snapshot verified");
    Ok(verified)
}

/// Awaits `work`, which counts the pages that it has `done` of `all`. While the count rises,
/// repeated acknowledgements keep the sender from giving up.
pub(crate) async fn with_progress<T>(
    work: impl Future<Output = T>,
    (done, all): (&AtomicU64, u64),
    transfer: &Transfer,
    replies: &mut FrameWriter,
) -> T {
    let mut work = std::pin::pin!(work);
    let mut reported = 0;
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return result;
        }
        let done = done.load(Ordering::Relaxed);
        if done > reported {
            reported = done;
            transfer.advance(done, all, 0);
            // Ignore a send error. A broken stream is reported when the result frame is sent.
            drop(send(replies, &ReceiverFrame::Acknowledged(transfer.bytes())).await);
        }
    }
}

/// Sends the hashes of the local pages in runs, followed by an empty run.
async fn send_hashes(
    state: &Arc<Mutex<ReceiveState>>,
    replies: &Replies<'_>,
) -> Result<(), SnapshotReceiveError> {
    let mut first = 1;
    loop {
        let state = Arc::clone(state);
        let run = blocking(move || lock(&state).hashes(first)).await?;
        let ReceiverFrame::Hashes { hashes, .. } = &run else {
            return Ok(());
        };
        let count = u32::try_from(hashes.len()).expect("bounded by the frame");
        send(*replies.lock().await, &run).await?;
        if count == 0 {
            tracing::debug!("all local page hashes sent");
            return Ok(());
        }
        first += count;
    }
}

impl ReceiveState {
    /// The highest page number in the spool, or 0. The spool may be gone, because `secure_space`
    /// can remove it while hashes are still being sent.
    fn last_spooled(&self) -> u32 {
        self.resumption
            .pages
            .as_ref()
            .map_or(0, IncomingPages::last)
    }

    /// Returns the run of page hashes that starts at page `first`. A spooled page takes precedence
    /// over the local page, and a missing or corrupt page has the zero hash.
    fn hashes(&self, first: u32) -> Result<ReceiverFrame, SnapshotReceiveError> {
        let own = self.base.as_ref().map_or(0, |base| base.page_count().0);
        let last = own.max(self.last_spooled()).min(self.manifest.page_count.0);
        let count = u32::try_from(frame::HASHES_MAX).expect("a small constant");
        let run = first..=last.min(first.saturating_add(count - 1));
        let length = run.clone().count();
        let mut hashes = match &self.base {
            Some(base) => base
                .hashes(run.clone())
                .map_err(SnapshotReceiveError::ReadHashes)?,
            None => Vec::new(),
        };
        hashes.resize(length, PageHash::default());
        for (page, hash) in run.zip(&mut hashes) {
            let page = PageNumber::new(page).expect("page numbers start at 1");
            let spool = self.resumption.pages.as_ref();
            let kept = spool.map_or(Ok(None), |spool| spool.hash(page));
            // A page whose hash cannot be read is requested again.
            if let Some(kept) = kept.unwrap_or(Some(PageHash::default())) {
                *hash = kept;
            } else if self.resumption.suspect_pages.contains(&page) {
                *hash = PageHash::default();
            }
        }
        Ok(ReceiverFrame::Hashes { first, hashes })
    }

    /// Checks that the disk has space for the installation, and for the pages that are certain to
    /// arrive because this node has no version of them. Other differing pages are not counted in
    /// advance: the check runs before each frame, and the disk's headroom covers one frame.
    fn check_space(&self, disk_space: &DiskSpace) -> Result<(), SnapshotShortage> {
        let size = self.manifest.page_size;
        let all = self.manifest.page_count;
        let own = self.base.as_ref().map_or(0, |base| base.page_count().0);
        let bytes_after = |page| Reservation::of(all.0.saturating_sub(page).into(), size).log;
        let more_bytes = bytes_after(own.max(self.last_spooled()))..=bytes_after(self.last);
        // The installation frees the spool step by step as it copies new pages to the main file, so
        // only the pages of one step take up space twice.
        let peak_bytes = PageCount(own).file_bytes(size) + disk_space.install_step_bytes();
        let main_bytes = all.file_bytes(size).min(peak_bytes);
        let spool = self.resumption.pages.as_ref().expect(HAS_SPOOL);
        disk_space.check_snapshot(main_bytes, spool.file_bytes(), more_bytes)
    }

    /// Writes a pages frame to the spool. Returns the last page number in the frame, the page count
    /// of the database, and the number of pages in the frame.
    fn take(&mut self, bytes: &Bytes) -> Result<(u32, u32, u64), SnapshotReceiveError> {
        let size = self.manifest.page_size;
        let all = self.manifest.page_count;
        let spool = self.resumption.pages.as_mut().expect(HAS_SPOOL);
        let mut count = 0;
        for (number, image) in Pages::decode(bytes, size)?.iter() {
            let page = PageNumber::new(number).filter(|page| {
                number > self.last && all.contains(*page) && *page != size.lock_byte_page()
            });
            let page = page.ok_or(SnapshotReceiveError::UnexpectedPage(number))?;
            self.last = number;
            spool.put(page, image)?;
            count += 1;
        }
        self.received += count;
        Ok((self.last, all.0, count))
    }

    /// Syncs the spool, then reads every spooled and local page again to verify that together they
    /// form the database that the manifest describes.
    fn verify(mut self, done: &AtomicU64) -> Result<ReceivedSnapshot, SnapshotReceiveError> {
        let size = self.manifest.page_size;
        let pages = self.resumption.pages.take().expect(HAS_SPOOL);
        pages.sync()?;
        tracing::debug!("snapshot spool synced");
        // If the spool is corrupt, the next attempt keeps the pages that are still intact.
        let header = pages.check_header();
        header.map_err(SnapshotReceiveError::CorruptSpoolHeader)?;
        let mut sum = DatabaseHash::default();
        let mut image = vec![0; size.len()];
        let mut corrupt = BTreeSet::new();
        for number in 1..=self.manifest.page_count.0 {
            let page = PageNumber::new(number).expect("page numbers start at 1");
            if page == size.lock_byte_page() {
                continue;
            }
            done.store(number.into(), Ordering::Relaxed);
            let spooled = pages.reread(page);
            let spooled = spooled.map_err(SnapshotReceiveError::CorruptSpoolPage)?;
            if let Some(hash) = spooled {
                sum = sum.with(hash);
                continue;
            }
            let base = self.base.as_ref();
            let base = base.filter(|base| base.page_count().contains(page));
            let base = base.ok_or(SnapshotReceiveError::MissingPage(page))?;
            match base.page(page, &mut image) {
                Ok(Some(hash)) => sum = sum.with(hash),
                Ok(None) => {
                    corrupt.insert(page);
                }
                Err(source) => return Err(SnapshotReceiveError::ReadPage { page, source }),
            }
        }
        if let Some(first) = corrupt.first().copied() {
            let count = corrupt.len();
            tracing::warn!(
                page = first.number(),
                count,
                "local pages are corrupt; requesting them in the next snapshot transfer"
            );
            self.resumption.suspect_pages.append(&mut corrupt);
            return Err(SnapshotReceiveError::CorruptPage(first));
        }
        if sum != self.manifest.hash {
            return Err(SnapshotReceiveError::HashMismatch);
        }
        Ok(ReceivedSnapshot {
            manifest: self.manifest,
            pages,
            base: self.base,
            resumption: self.resumption,
        })
    }
}

fn lock(state: &Mutex<ReceiveState>) -> MutexGuard<'_, ReceiveState> {
    state.lock()
}

async fn next(frames: &mut FrameReader) -> Result<SenderFrame, SnapshotReceiveError> {
    let frame = frames.next().await?;
    let frame = frame.ok_or(SnapshotReceiveError::StreamClosed)?;
    Ok(SenderFrame::decode(&frame)?)
}

async fn send(
    replies: &mut FrameWriter,
    reply: &ReceiverFrame,
) -> Result<(), SnapshotReceiveError> {
    Ok(replies.send(&reply.encode(), &[]).await?)
}

/// How long the spool of an interrupted transfer is kept. Retries normally start within seconds.
pub const SPOOL_RETENTION: Duration = Duration::from_secs(600);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const HAS_SPOOL: &str = "no page is received after the spool is removed";
