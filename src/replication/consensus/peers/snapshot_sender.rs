//! Sends a differential snapshot to a peer that needs entries the log no longer has.
//!
//! Only the pages whose hashes differ from the peer's are sent. The database is frozen only after
//! the peer reports that it is ready, because a frozen snapshot blocks checkpoints. If the snapshot
//! is revoked because the WAL has grown too large, the transfer resumes with a snapshot at a newer
//! index, and the peer keeps the pages that it has already received.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, watch};

use super::snapshot_error::SnapshotSendError;
use super::snapshot_frame::{self as frame, ReceiverFrame};
use super::transfers::{Transfer, Transfers};
use super::wire::{SnapshotStream, WireVote};
use crate::leadership::transfer::{READER_POLL_INTERVAL, TransferHooks};
use wallaby_raft_log::Vote;
use wallaby_runtime::peers::call;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::reply_cache::ReplyCache;
use wallaby_store::snapshot::PinnedSnapshot;
use wallaby_store::writer_thread::WriterHandle;
use wallaby_transport::{FrameReader, FrameWriter, Peer};
use wallaby_wal::{PageHash, PageNumber};

/// Sends snapshots to peers.
#[derive(Clone)]
pub(crate) struct SnapshotSender {
    /// Limits the concurrent transfers, together with those of other databases.
    pub(crate) turns: Arc<Semaphore>,
    pub(crate) writer_thread: Arc<WriterHandle>,
    pub(crate) reply_cache: Arc<ReplyCache>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) hooks: Arc<dyn TransferHooks>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
}

impl SnapshotSender {
    /// Sends a snapshot of the current database and returns the peer's vote.
    ///
    /// `needed` is the index from which Raft resumes replication. The snapshot may be newer.
    pub(crate) async fn send(
        &self,
        peer: &Peer,
        target: u64,
        vote: Vote,
        needed: u64,
    ) -> Result<WireVote, SnapshotSendError> {
        // Connect before anything else, because Raft retries continuously while the peer is down.
        peer.connect().await?;
        let _turn = self.turns.acquire().await.ok();
        let mut streams = open(peer, vote).await?;
        let transfer = self.transfers.begin(target, true);
        loop {
            let kept = match next(&mut streams.1, READY_TIMEOUT).await? {
                ReceiverFrame::Ready { kept } => kept,
                ReceiverFrame::Result(Err(reason)) => {
                    return Err(SnapshotSendError::Rejected(reason));
                }
                _ => return Err(SnapshotSendError::MissingReady),
            };
            let snapshot = self.writer_thread.pin_snapshot().await;
            let snapshot = Arc::new(snapshot.ok_or(SnapshotSendError::NoDatabase)?);
            let sending = self.send_frozen(&snapshot, streams, (target, needed), &transfer, kept);
            match sending.await {
                Err(error) if snapshot.is_revoked() => {
                    tracing::info!(target, %error, "resuming snapshot transfer at a newer index");
                    drop(snapshot);
                    streams = open(peer, vote).await?;
                }
                result => return result,
            }
        }
    }

    async fn send_frozen(
        &self,
        snapshot: &Arc<PinnedSnapshot>,
        (mut writer, mut reader): (FrameWriter, FrameReader),
        (target, needed): (u64, u64),
        transfer: &Transfer,
        kept: u32,
    ) -> Result<WireVote, SnapshotSendError> {
        let manifest = snapshot
            .manifest()
            .ok_or(SnapshotSendError::NothingApplied)?;
        let pages = u64::from(manifest.page_count.0);
        transfer.at(manifest.applied.index, Some(needed));
        transfer.phase("comparing");
        if kept > 0 {
            self.counters.count(NodeCounter::TransfersResumed);
        }
        tracing::info!(
            pages, kept, applied = %manifest.applied,
            "sending snapshot to peer"
        );
        let before = transfer.bytes();
        send(&mut writer, &frame::manifest(&manifest.encode())).await?;
        let (frames, prepared) = mpsc::channel(FRAMES_AHEAD);
        // The page count bounds this channel: `listen` rejects hashes beyond the last page.
        let (hashes, peer_hashes) = mpsc::unbounded_channel();
        let (acknowledged, acknowledged_bytes) = watch::channel(0);
        let sending = async {
            let (sent, ()) = tokio::try_join!(
                self.compare(snapshot, peer_hashes, transfer, frames),
                self.write_frames(prepared, &mut writer, acknowledged_bytes),
            )?;
            snapshot.release();
            self.wait_for_log_readers(manifest.data.map_or(0, |commit| commit.index))
                .await;
            send(&mut writer, &frame::end()).await?;
            writer.finish();
            self.counters
                .add(NodeCounter::PagesSkipped, pages.saturating_sub(sent));
            let bytes = transfer.bytes() - before;
            tracing::info!(
                sent,
                bytes,
                target,
                "all snapshot pages sent; waiting for the peer to install them"
            );
            transfer.phase("installing");
            Ok(())
        };
        let listening = listen(&mut reader, pages, hashes, acknowledged);
        let (result, ()) = tokio::try_join!(listening, sending)?;
        Ok(result)
    }

    /// Waits until the archive has the snapshot's commits. The peer will not have them in its log,
    /// and would leave a gap if this leader crashed. The wait is short, because redundancy matters
    /// more than the gap.
    async fn wait_for_log_readers(&self, commit_index: u64) {
        let waiting = async {
            while self.hooks.needs_log_up_to(commit_index) {
                tokio::time::sleep(READER_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(READERS_TIMEOUT, waiting).await;
    }

    /// Compares the peer's hashes with the snapshot, then queues the differing pages and the cached
    /// replies. Returns the number of pages queued.
    async fn compare(
        &self,
        snapshot: &Arc<PinnedSnapshot>,
        mut peer_hashes: mpsc::UnboundedReceiver<(u32, Vec<PageHash>)>,
        transfer: &Transfer,
        frames: mpsc::Sender<Bytes>,
    ) -> Result<u64, SnapshotSendError> {
        let all = snapshot.page_count().0;
        let mut outgoing = Outgoing {
            counters: &self.counters,
            transfer,
            snapshot,
            frames,
            batch: Vec::new(),
            sent: 0,
        };
        let mut next_page = 1;
        while let Some((first, hashes)) = tokio::time::timeout(HASHES_TIMEOUT, peer_hashes.recv())
            .await
            .map_err(|_| SnapshotSendError::HashesTimeout(HASHES_TIMEOUT))?
        {
            let count = u32::try_from(hashes.len()).expect("bounded by the frame");
            let source = Arc::clone(snapshot);
            let differing = blocking(move || differing(&source, first, &hashes)).await?;
            for page in differing {
                outgoing.add(page).await?;
            }
            next_page = first + count;
            transfer.advance(u64::from(next_page) - 1, u64::from(all), 0);
        }
        let lock_byte = snapshot.page_size().lock_byte_page();
        let rest = (next_page..=all).filter_map(PageNumber::new);
        for page in rest.filter(|page| *page != lock_byte) {
            outgoing.add(page).await?;
        }
        outgoing.flush().await?;
        // The snapshot was frozen earlier, so the cache has the replies to all of its writes.
        let reply_cache = Arc::clone(&self.reply_cache);
        let chunks = blocking(move || reply_cache.export_chunks());
        for chunk in chunks.await {
            outgoing.send(frame::cached_replies(&chunk).into()).await?;
        }
        Ok(outgoing.sent)
    }

    /// Writes queued frames to the stream, at most one window ahead of the peer's acknowledgements.
    ///
    /// Unacknowledged data must be sent again if the connection fails, so the window starts small.
    /// It doubles with each round trip, because slower growth would leave a long link mostly idle.
    async fn write_frames(
        &self,
        mut prepared: mpsc::Receiver<Bytes>,
        writer: &mut FrameWriter,
        mut acknowledged: watch::Receiver<u64>,
    ) -> Result<(), SnapshotSendError> {
        let mut sent = 0_u64;
        while let Some(frame) = prepared.recv().await {
            let window_open = acknowledged.wait_for(|&acknowledged| {
                sent.saturating_sub(acknowledged) <= acknowledged.clamp(WINDOW_MIN, WINDOW_MAX)
            });
            let window_open = tokio::time::timeout(STALL_TIMEOUT, window_open).await;
            let window_open = window_open.map_err(|_| SnapshotSendError::Stalled(STALL_TIMEOUT))?;
            window_open.map_err(|_| SnapshotSendError::StreamClosed)?;
            send(writer, &frame).await?;
            sent += frame.len() as u64;
            tracing::trace!(sent, "snapshot frame sent");
            self.counters
                .add(NodeCounter::SnapshotBytesSent, frame.len() as u64);
        }
        Ok(())
    }
}

/// Dispatches the peer's hashes and acknowledgements until its result frame arrives.
async fn listen(
    reader: &mut FrameReader,
    pages: u64,
    hashes: mpsc::UnboundedSender<(u32, Vec<PageHash>)>,
    acknowledged: watch::Sender<u64>,
) -> Result<WireVote, SnapshotSendError> {
    let mut hashes = Some(hashes);
    let mut next_page = 1;
    loop {
        match next(reader, INSTALL_TIMEOUT).await? {
            ReceiverFrame::Hashes { hashes: run, .. } if run.is_empty() => hashes = None,
            ReceiverFrame::Hashes { first, hashes: run } => {
                let after = u64::from(first) + run.len() as u64;
                let to = hashes.as_ref().filter(|_| first == next_page);
                let to = to.filter(|_| after <= pages + 1);
                let to = to.ok_or(SnapshotSendError::UnexpectedHashes)?;
                // The channel is closed only if the transfer has already ended.
                let _ = to.send((first, run));
                next_page =
                    u32::try_from(after).map_err(|_| SnapshotSendError::UnexpectedHashes)?;
            }
            ReceiverFrame::Acknowledged(bytes) => drop(acknowledged.send_replace(bytes)),
            ReceiverFrame::Result(result) => return result.map_err(SnapshotSendError::Rejected),
            ReceiverFrame::Ready { .. } => return Err(SnapshotSendError::DuplicateReady),
        }
    }
}

/// Collects outgoing pages into frames.
struct Outgoing<'a> {
    counters: &'a Counters<NodeCounter>,
    transfer: &'a Transfer,
    snapshot: &'a Arc<PinnedSnapshot>,
    frames: mpsc::Sender<Bytes>,
    batch: Vec<PageNumber>,
    sent: u64,
}

impl Outgoing<'_> {
    async fn add(&mut self, page: PageNumber) -> Result<(), SnapshotSendError> {
        self.batch.push(page);
        if self.batch.len() < frame::pages_max(self.snapshot.page_size()) {
            return Ok(());
        }
        self.flush().await
    }

    async fn flush(&mut self) -> Result<(), SnapshotSendError> {
        let batch = std::mem::take(&mut self.batch);
        let Some(last) = batch.last().copied() else {
            return Ok(());
        };
        let count = batch.len() as u64;
        let snapshot = Arc::clone(self.snapshot);
        let frame = blocking(move || encode(&snapshot, &batch)).await?;
        let last = u64::from(last.number());
        let all = u64::from(self.snapshot.page_count().0);
        self.transfer.advance(last, all, frame.len());
        self.counters.add(NodeCounter::PagesSent, count);
        self.sent += count;
        self.send(frame).await
    }

    async fn send(&self, frame: Bytes) -> Result<(), SnapshotSendError> {
        let sent = self.frames.send(frame).await;
        sent.map_err(|_| SnapshotSendError::StreamClosed)
    }
}

/// Returns the pages, starting at `first`, whose hashes differ from the peer's. Blocks.
fn differing(
    snapshot: &PinnedSnapshot,
    first: u32,
    theirs: &[PageHash],
) -> Result<Vec<PageNumber>, SnapshotSendError> {
    let pages = (first..).take(theirs.len());
    let ours = snapshot
        .hashes(pages)
        .map_err(SnapshotSendError::ReadHashes)?;
    let pages = (first..).zip(ours.iter().zip(theirs));
    let differing = pages.filter(|(_, (ours, theirs))| ours != theirs);
    Ok(differing
        .filter_map(|(page, _)| PageNumber::new(page))
        .collect())
}

/// Reads the pages and encodes them as one frame. Blocks.
fn encode(snapshot: &PinnedSnapshot, pages: &[PageNumber]) -> Result<Bytes, SnapshotSendError> {
    let size = snapshot.page_size().len();
    let mut images = vec![0; pages.len() * size];
    for (&page, image) in pages.iter().zip(images.chunks_exact_mut(size)) {
        let read = snapshot.page(page, image);
        let read = read.map_err(|source| SnapshotSendError::ReadPage { page, source })?;
        if read.is_none() {
            tracing::error!(
                page = page.number(),
                "cannot send snapshot: page hash mismatch"
            );
            return Err(SnapshotSendError::CorruptPage(page));
        }
    }
    Ok(Bytes::from(frame::pages(pages, &images)))
}

async fn open(peer: &Peer, vote: Vote) -> Result<(FrameWriter, FrameReader), SnapshotSendError> {
    let (writer, reader, _) = call::open(peer, &SnapshotStream(vote.into())).await?;
    Ok((writer, reader))
}

async fn next(
    reader: &mut FrameReader,
    timeout: Duration,
) -> Result<ReceiverFrame, SnapshotSendError> {
    let reply = tokio::time::timeout(timeout, reader.next()).await;
    let reply = reply.map_err(|_| SnapshotSendError::ReplyTimeout(timeout))??;
    let reply = reply.ok_or(SnapshotSendError::StreamClosed)?;
    Ok(ReceiverFrame::decode(&reply)?)
}

async fn send(writer: &mut FrameWriter, bytes: &[u8]) -> Result<(), SnapshotSendError> {
    match tokio::time::timeout(STALL_TIMEOUT, writer.send(bytes, &[])).await {
        Ok(sent) => Ok(sent?),
        Err(_) => Err(SnapshotSendError::Stalled(STALL_TIMEOUT)),
    }
}

const WINDOW_MIN: u64 = 512 << 10;
/// Matches the transport's stream window.
const WINDOW_MAX: u64 = 8 << 20;
/// The number of frames that are read and compressed ahead of the frame being sent.
const FRAMES_AHEAD: usize = 2;
/// The wait for the ready frame. A restarted peer first reads its spool. If that takes longer, the
/// peer still finishes reading, and a later attempt does not have to wait for it.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Applies to each run of hashes, for which the peer reads no pages.
const HASHES_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time without progress. A peer reports none during a sync.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// A receiver that accepts no data for this long is stuck; a dead connection times out sooner.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const READERS_TIMEOUT: Duration = Duration::from_secs(5);
