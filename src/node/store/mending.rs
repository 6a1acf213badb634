//! Mends damaged pages as they are found, for as long as the node lives.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::owner::{Job, Owner};
use super::repair::{PATIENCE, PAUSE_MIN, Repairs, WANTED_MAX};
use crate::api::blocking::blocking;
use crate::api::health::Health;
use pages::{Damage, PageCheck, PagePlace};

/// Mends whatever is noticed, for as long as the node lives.
pub(crate) async fn run(repairs: Arc<Repairs>, owner: Arc<Owner>, health: Arc<Health>) {
    loop {
        repairs.noticed.notified().await;
        let Some(page_check) = repairs.page_check().cloned() else {
            continue;
        };
        let mut pause = PAUSE_MIN;
        while !page_check.damaged().is_empty() {
            let mended = page_check.mended();
            let tried = match mend(&repairs, &owner, &page_check).await {
                Ok(tried) => tried,
                Err(error) => {
                    return health.fail(format!("mending a page failed: {error}"));
                }
            };
            // An answer has room for some of the pages only: ask for the rest at once.
            if page_check.mended() > mended {
                pause = PAUSE_MIN;
                continue;
            }
            // What was noticed only meanwhile has not been asked for yet.
            page_check.despair(&tried);
            let left = page_check.damaged();
            let Some(first) = left.first() else { break };
            if pause == PAUSE_MIN {
                let (first, advice) = (page_check.describe(first.place), repairs.advice());
                tracing::error!(
                    pages = left.len(),
                    first,
                    advice,
                    "no good copy was found yet"
                );
            }
            // Whoever finds more damage cuts the pause short.
            let _ = tokio::time::timeout(pause, repairs.noticed.notified()).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

/// One attempt at everything that is damaged; returns what it was made for.
async fn mend(
    repairs: &Repairs,
    owner: &Owner,
    page_check: &Arc<PageCheck>,
) -> Result<Vec<Damage>, String> {
    let checked = Arc::clone(page_check);
    blocking(move || {
        for damage in checked.damaged() {
            checked.recheck(damage.place);
        }
    })
    .await;
    let damaged = page_check.damaged();
    for wanted in damaged.chunks(WANTED_MAX) {
        let images = repairs.images(wanted, page_check.page_size()).await;
        let mended = Arc::clone(page_check);
        let written = blocking(move || {
            images
                .iter()
                .try_for_each(|(damage, image)| mended.mend(*damage, image).map(drop))
        });
        written.await.map_err(|error| error.to_string())?;
    }
    // A newer image in the WAL is as good, once it is moved.
    let is_newer = |damage: &Damage| {
        matches!(damage.place, PagePlace::Main(_)) && page_check.is_in_wal(damage.place.page())
    };
    if page_check.damaged().iter().any(is_newer) {
        let (done, checkpointed) = oneshot::channel();
        owner.submit(Job::Checkpoint { done });
        let _ = tokio::time::timeout(PATIENCE, checkpointed).await;
    }
    Ok(damaged)
}

const PAUSE_MAX: Duration = Duration::from_secs(5);
