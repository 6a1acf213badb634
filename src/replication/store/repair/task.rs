//! The background task that repairs corrupt pages.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::repair::scrub_files::{clear_finding, record_finding};
use crate::repair::{BACKOFF_MIN, PAGES_PER_REQUEST_MAX, REPAIR_REQUEST_TIMEOUT, Repairs};
use crate::writer_thread::{Job, WriterHandle};
use wallaby_pages::{CorruptPage, PageCheck, PageLocation};
use wallaby_runtime::health::Health;
use wallaby_runtime::tasks::blocking::blocking;

/// Repairs corrupt pages as they are reported, while the replica is open.
pub async fn run(
    repairs: Arc<Repairs>,
    writer_thread: Arc<WriterHandle>,
    health: Arc<Health>,
    dir: PathBuf,
) {
    loop {
        repairs.corruption_found.notified().await;
        let Some(page_check) = repairs.page_check().cloned() else {
            continue;
        };
        let mut backoff = BACKOFF_MIN;
        while !page_check.corrupt_pages().is_empty() {
            let repaired = page_check.repaired_count();
            let tried = match repair_all(&repairs, &writer_thread, &page_check).await {
                Ok(tried) => tried,
                Err(error) => {
                    return health.fail(format!("failed to repair a page: {error}"));
                }
            };
            // A reply holds a limited number of pages, so request the rest immediately.
            if page_check.repaired_count() > repaired {
                backoff = BACKOFF_MIN;
                continue;
            }
            // Pages reported during this attempt have not been requested yet and must not fail.
            page_check.mark_repair_failed(&tried);
            let left = page_check.corrupt_pages();
            let Some(first) = left.first() else { break };
            if backoff == BACKOFF_MIN {
                let first = page_check.describe(first.location);
                let advice = repairs.advice();
                tracing::error!(
                    pages = left.len(),
                    first,
                    advice,
                    "no valid copy of the corrupt pages found yet"
                );
                let dir = dir.clone();
                blocking(move || record_finding(&dir, &format!("{first} is corrupt"))).await;
            }
            // Newly found corruption ends the backoff early.
            let _ = tokio::time::timeout(backoff, repairs.corruption_found.notified()).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
        // A closed database has no corrupt pages either.
        if page_check.has_files() {
            let dir = dir.clone();
            blocking(move || clear_finding(&dir)).await;
        }
    }
}

/// Makes one attempt to repair all corrupt pages, and returns the pages that it tried.
async fn repair_all(
    repairs: &Repairs,
    writer_thread: &WriterHandle,
    page_check: &Arc<PageCheck>,
) -> Result<Vec<CorruptPage>, wallaby_pages::Error> {
    let checked = Arc::clone(page_check);
    blocking(move || {
        for corruption in checked.corrupt_pages() {
            checked.recheck(corruption.location);
        }
    })
    .await;
    let corrupted = page_check.corrupt_pages();
    for wanted in corrupted.chunks(PAGES_PER_REQUEST_MAX) {
        let images = repairs.images(wanted, page_check.page_size()).await;
        let repaired = Arc::clone(page_check);
        let written = blocking(move || {
            images
                .iter()
                .try_for_each(|(corruption, image)| repaired.repair(*corruption, image).map(drop))
        });
        written.await?;
    }
    // A newer version of the page in the WAL also repairs the main file, once it is checkpointed.
    let is_newer = |corruption: &CorruptPage| {
        matches!(corruption.location, PageLocation::Main(_))
            && page_check.is_in_wal(corruption.location.page())
    };
    if page_check.corrupt_pages().iter().any(is_newer) {
        let (done, checkpointed) = oneshot::channel();
        writer_thread.submit(Job::Checkpoint { done });
        let _ = tokio::time::timeout(REPAIR_REQUEST_TIMEOUT, checkpointed).await;
    }
    Ok(corrupted)
}

const BACKOFF_MAX: Duration = Duration::from_secs(5);
