//! Lends the write lock to a mount, collects its pages, and has the writer thread commit them.
//!
//! Only the holder of the lock can send pages, so the leader buffers one transaction at a time.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::link::{Disconnect, Link};
use wallaby_mount_protocol::{
    Activity, HEARTBEAT_INTERVAL, LeaderMessage, LockEvent, MountMessage, Page, Submission,
};
use wallaby_pages::{FullReason, SpooledBytes, SubmitError, SubmittedPages};
use wallaby_runtime::requests::LeaderError;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::disk::space::reserve;
use wallaby_store::transaction::hold_timer::HoldTimer;
use wallaby_store::write::submit_lock::SubmitLock;
use wallaby_store::writer_thread::Job;
use wallaby_store::writer_thread::submit::{Rejection, Submit};
use wallaby_wal::PageNumber;

pub(super) async fn serve(
    link: &Link<'_>,
    mut messages: mpsc::Receiver<MountMessage>,
) -> Result<Infallible, Disconnect> {
    let mounts = link.mounts;
    mounts
        .statistics
        .start(&mounts.tasks, &mounts.watches, &mounts.writes);
    loop {
        // Any other message was sent before the mount learned that it had lost the lock.
        if let MountMessage::Lock { reclaims } = messages.recv().await.ok_or(Disconnect::Closed)? {
            if !link.check_may_write()? {
                let reason = record(link, &Rejection::NotPermitted);
                notify(link, LockEvent::Denied(reason))?;
                continue;
            }
            let lock = Arc::new(acquire(link, reclaims).await?);
            hold(link, &lock, &mut messages).await?;
            link.registration
                .update(|mount| mount.has_write_lock = false);
        }
    }
}

fn notify(link: &Link<'_>, event: LockEvent) -> Result<(), Disconnect> {
    link.output.send(&LeaderMessage::Lock(event))
}

/// Shows a rejection in the status, and returns its text.
fn record(link: &Link<'_>, rejection: &Rejection) -> String {
    // A database at its size limit, or with blocked writes, is healthy.
    let is_at_limit = matches!(
        rejection,
        Rejection::Blocked | Rejection::Pages(SubmitError::Full(FullReason::SizeLimit { .. }))
    );
    let shown = (!is_at_limit).then(|| (rejection.to_string(), Instant::now()));
    link.registration.update(|mount| mount.rejection = shown);
    rejection.to_string()
}

async fn acquire(link: &Link<'_>, reclaims: bool) -> Result<SubmitLock, Disconnect> {
    let mounts = link.mounts;
    if reclaims {
        mounts.settings_leader.apply_flags().await?;
    } else {
        mounts.settings_leader.check_writable().await?;
    }
    let (grantee, granted) = oneshot::channel();
    if mounts.writes.lock_for_submit(link.client.key(), grantee)
        || mounts.transactions.lock_holder().is_some()
    {
        notify(link, LockEvent::Queued)?;
    }
    Ok(granted.await.map_err(|_| Disconnect::Stopped)??)
}

/// Serves transactions until the mount returns the lock, or exceeds a limit while others wait.
async fn hold(
    link: &Link<'_>,
    lock: &Arc<SubmitLock>,
    messages: &mut mpsc::Receiver<MountMessage>,
) -> Result<(), Disconnect> {
    let recall = link.mounts.mount_registry.recall.notified();
    let mut wanted = pin!(async {
        tokio::select! {
            () = lock.wanted.notified() => {}
            () = recall => {}
        }
    });
    link.registration
        .update(|mount| mount.has_write_lock = true);
    notify(link, LockEvent::Granted(link.mounts.last_commit()))?;
    let mut upload = PageUpload::new(link);
    let limits = link.mounts.transactions.limits;
    let mut timer = HoldTimer::new(&limits, link.client.hold_limit());
    let mut recalled_at = None;
    loop {
        let message = tokio::select! {
            biased;
            () = &mut wanted, if recalled_at.is_none() => {
                recalled_at = Some(Instant::now());
                notify(link, LockEvent::Recalled)?;
                continue;
            }
            Some(reason) = revocation(link, &mut timer, recalled_at, limits.age_max) => {
                tracing::warn!(mount = link.name, reason, "took the write lock from a mount");
                return notify(link, LockEvent::Revoked(reason));
            }
            message = messages.recv() => message.ok_or(Disconnect::Closed)?,
        };
        match message {
            MountMessage::Pages(pages) => upload = upload.add(pages).await?,
            MountMessage::Submit(submission) => {
                let complete = std::mem::replace(&mut upload, PageUpload::new(link));
                commit(link, lock, submission, complete).await?;
            }
            MountMessage::Unlock => return Ok(()),
            _ => return Err(Disconnect::Unexpected),
        }
        // The wait for the message may have been its transfer over a slow network.
        timer.record_work(Duration::MAX);
    }
}

/// Waits until the holder exceeds a limit, and describes it. No limit applies before a recall.
async fn revocation(
    link: &Link<'_>,
    timer: &mut HoldTimer,
    recalled_at: Option<Instant>,
    age_max: Duration,
) -> Option<String> {
    let recalled_at = recalled_at?;
    let mut activity = link.activity.subscribe();
    loop {
        let pause_left = match timer.time_left() {
            Ok(time) => time,
            Err(limit) => return Some(format!("the transaction {limit}")),
        };
        let age_left = age_max.saturating_sub(recalled_at.elapsed());
        if age_left.is_zero() {
            return Some(format!(
                "the transaction kept other writers waiting for {age_max:?}; commit more often"
            ));
        }
        let since = Instant::now();
        let report = timeout(pause_left.min(age_left), activity.changed()).await;
        timer.record_pause(since.elapsed());
        match report.map_or(Activity::Idle, |_| *activity.borrow_and_update()) {
            Activity::Busy => timer.record_work(REPORT_DELAY),
            Activity::Computing => timer.record_computing(REPORT_DELAY),
            Activity::Idle => {}
        }
    }
}

async fn commit(
    link: &Link<'_>,
    lock: &Arc<SubmitLock>,
    submission: Submission,
    upload: PageUpload,
) -> Result<(), Disconnect> {
    let permitted = link.check_may_write()?.then_some(upload.pages);
    let submit = Box::new(Submit {
        mount: link.id,
        submission,
        pages: permitted.unwrap_or(Err(Rejection::NotPermitted)),
        lock: Arc::clone(lock),
    });
    let mut own_index = link.own_index.lock().await;
    let (done, result) = oneshot::channel();
    link.mounts
        .writer_thread
        .submit(Job::Submit { submit, done });
    let reply = match result.await.map_err(|_| Disconnect::Stopped)? {
        Ok(None) => return Err(LeaderError::NotLeader.into()),
        Ok(Some(index)) => {
            *own_index = index;
            link.mounts.statistics.record_commit();
            link.registration.update(|mount| {
                mount.writes = true;
                mount.rejection = None;
                mount.record_applied(index);
            });
            link.mounts.mount_registry.wait_applied(index).await;
            LeaderMessage::Committed(index)
        }
        Err(rejection) => LeaderMessage::Rejected(record(link, &rejection)),
    };
    link.output.send(&reply)
}

/// The pages that a mount has sent for its next transaction, or the first error among them.
struct PageUpload {
    pages: Result<SubmittedPages, Rejection>,
    is_empty: bool,
}

impl PageUpload {
    fn new(link: &Link<'_>) -> Self {
        let options = &link.mounts.options;
        // The file is unlinked at once, but the last holder may still be creating its own.
        let name = format!("mount-{:x}.spool", link.id.0);
        let spool = SpooledBytes::new(options.data_dir.join(name), MEMORY_BYTES_MAX);
        let spool = spool.with_disk_reserve(reserve(options));
        let pages = SubmittedPages::new(link.page_size, spool, options.transaction_bytes_max);
        Self {
            pages: Ok(pages),
            is_empty: true,
        }
    }

    async fn add(mut self, added: Vec<Page>) -> Result<Self, Disconnect> {
        // The first message fits into memory, and most transactions have no other.
        let may_block = !std::mem::take(&mut self.is_empty);
        let add = move || {
            for Page { number, image } in added {
                let page = PageNumber::new(number).ok_or(Disconnect::Unexpected)?;
                if let Ok(pages) = &mut self.pages
                    && let Err(error) = pages.push(page, &image)
                {
                    self.pages = Err(error.into());
                }
            }
            Ok(self)
        };
        if may_block {
            blocking(add).await
        } else {
            add()
        }
    }
}

/// A heartbeat reports the activity of the interval before it, and may itself be an interval late.
const REPORT_DELAY: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
const MEMORY_BYTES_MAX: usize = 1 << 20;
