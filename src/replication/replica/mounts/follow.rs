//! Keeps a mount's copy up to date: with commits from the log, or else with the pages that differ.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::{Duration, Instant, sleep_until, timeout};

use super::link::{Disconnect, Link};
use crate::feed::commits::CommitScanner;
use wallaby_mount_protocol::{LeaderMessage, MountMessage, PAGES_BYTES_MAX, Page, Update};
use wallaby_runtime::requests::LeaderError;
use wallaby_runtime::requests::changes::FeedError;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::snapshot::PinnedSnapshot;
use wallaby_wal::PageNumber;

/// Serves `Follow` until the next `Follow` or `Pause`.
pub(super) async fn serve(
    link: &Link<'_>,
    mut messages: mpsc::Receiver<MountMessage>,
) -> Result<Infallible, Disconnect> {
    let mut request = MountMessage::Pause;
    let mut earliest = Instant::now();
    loop {
        let (hashes, replies) = mpsc::channel(1);
        let follow = request;
        let earliest = &mut earliest;
        let sending = async move {
            let MountMessage::Follow(index) = follow else {
                return pending().await;
            };
            sleep_until(*earliest).await;
            *earliest = Instant::now() + FOLLOW_INTERVAL_MIN;
            send_updates(link, index, replies).await
        };
        let receiving = async {
            loop {
                match messages.recv().await.ok_or(Disconnect::Closed)? {
                    MountMessage::Hashes(run) => {
                        hashes.try_send(run).map_err(|_| Disconnect::Unexpected)?;
                    }
                    next => return Ok::<_, Disconnect>(next),
                }
            }
        };
        request = tokio::select! {
            biased;
            failed = sending => return failed,
            next = receiving => next?,
        };
    }
}

async fn send_updates(
    link: &Link<'_>,
    index: Option<u64>,
    mut hashes: mpsc::Receiver<Vec<u128>>,
) -> Result<Infallible, Disconnect> {
    link.output.send(&LeaderMessage::Following)?;
    let mut index = index.filter(|index| *index <= link.mounts.last_commit());
    loop {
        let start = match index.take() {
            Some(index) => index,
            None => send_snapshot(link, &mut hashes).await?,
        };
        match send_commits(link, start).await {
            Err(Disconnect::Log(FeedError::Gone(_))) => {}
            failed => return failed,
        }
    }
}

/// Sends the commits after `index`, except those that the mount has made itself.
async fn send_commits(link: &Link<'_>, mut index: u64) -> Result<Infallible, Disconnect> {
    let changes = &link.mounts.changes;
    let mut scanner = CommitScanner::after(index);
    let mut applied = link.mounts.applied_state.watch();
    loop {
        let committed =
            applied.wait_for(|applied| applied.data.is_some_and(|data| data.index > index));
        committed.await.map(drop).map_err(|_| Disconnect::Stopped)?;
        // The next commit exists, so it is the mount's own only if the mount has submitted it by
        // now.
        let own_index = *link.own_index.lock().await;
        if own_index > index {
            index = own_index;
            scanner = CommitScanner::after(own_index);
            continue;
        }
        let commit = scanner.next(changes).await?;
        let mut commit = commit.ok_or(Disconnect::Unexpected)?;
        index = commit.index;
        while let Some(chunk) = commit.next_chunk(changes).await? {
            // The metadata has the replies of other users, and may have the session secret.
            let update = Update::Delta(index, chunk.without_metadata());
            drop(chunk);
            link.output.send_update(update).await?;
        }
    }
}

/// Sends the pages whose hashes differ on the mount, and returns the index of the snapshot.
async fn send_snapshot(
    link: &Link<'_>,
    replies: &mut mpsc::Receiver<Vec<u128>>,
) -> Result<u64, Disconnect> {
    let snapshot = link.mounts.writer_thread.pin_snapshot().await;
    let snapshot = Arc::new(snapshot.ok_or(LeaderError::NotLeader)?);
    let manifest = snapshot.manifest().ok_or(LeaderError::NotLeader)?;
    let step = (COMPARE_BYTES_MAX / link.page_size.bytes()).min(COMPARE_PAGES_MAX);
    for first in (1..=manifest.page_count.0).step_by(step as usize) {
        let count = step.min(manifest.page_count.0 - first + 1);
        let compare = Update::Compare { first, count };
        link.output.send_update(compare).await?;
        let theirs = timeout(COMPARE_TIMEOUT, replies.recv()).await;
        let theirs = theirs.map_err(|_| Disconnect::Silent)?;
        let theirs = theirs.filter(|hashes| hashes.len() == count as usize);
        let theirs = theirs.ok_or(Disconnect::Unexpected)?;
        let numbers = first..=first + (count - 1);
        let pairs = snapshot.hashes(numbers.clone())?.into_iter().zip(theirs);
        // A mount that only has to cut off trailing pages needs a page for its commit.
        let differing = numbers
            .zip(pairs)
            .filter(|(number, (ours, theirs))| *number == 1 || ours.0 != *theirs);
        let differing: Vec<_> = differing
            .filter_map(|page| PageNumber::new(page.0))
            .collect();
        for pages in differing.chunks(PAGES_BYTES_MAX / link.page_size.len()) {
            let snapshot = Arc::clone(&snapshot);
            let pages = pages.to_vec();
            let pages = blocking(move || read_pages(&snapshot, &pages)).await?;
            link.output.send_update(Update::Pages(pages)).await?;
        }
    }
    let index = manifest.data.map_or(0, |commit| commit.index);
    let hash = manifest.hash.0;
    let complete = Update::Complete { index, hash };
    link.output.send_update(complete).await?;
    Ok(index)
}

fn read_pages(snapshot: &PinnedSnapshot, pages: &[PageNumber]) -> io::Result<Vec<Page>> {
    let read = |page: &PageNumber| {
        let number = page.number();
        let mut image = vec![0; snapshot.page_size().len()];
        match snapshot.page(*page, &mut image)? {
            Some(_) => Ok(Page { number, image }),
            None => Err(io::Error::other(format!("page {page} is corrupt"))),
        }
    };
    pages.iter().map(read).collect()
}

/// The mount reads this much for one reply, and sends no heartbeat meanwhile.
const COMPARE_BYTES_MAX: u32 = 16 << 20;
/// The snapshot blocks checkpoints meanwhile.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);
/// A request starts work on other threads, which the next request does not cancel.
const FOLLOW_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The hashes must fit into one message.
const COMPARE_PAGES_MAX: u32 = 8192;
