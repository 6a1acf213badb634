//! Commits the pages that a mount has submitted. They pass the gate like those of a batch.
//!
//! A mount that loses its connection submits the transaction again. By the time the retry runs, the
//! earlier attempt is decided, for one of two reasons. Under the same leader, that attempt kept the
//! write lock until it ended. After a leader change, the new leader has applied an entry of its own
//! term, and therefore every committed entry of earlier terms. So the earlier attempt has committed
//! if its key is in the reply cache, and otherwise never will.

use std::sync::Arc;

use super::storage::Storage;
use crate::apply::applied_state::AppliedStateTracker;
use crate::commit::gate::GateState;
use crate::reply_cache::{CacheLookup, ReplyCache};
use crate::settings::SettingsStore;
use crate::write::submit_lock::SubmitLock;
use crate::write::waiters::Waiters;
use crate::writer_thread::setup::WriterSetup;
use wallaby_mount_protocol::{MountId, Submission};
use wallaby_mutants::Bug;
use wallaby_pages::{SubmitError, SubmittedPages, Tenant};
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;
use wallaby_sql::Reply;
use wallaby_wal::{DatabaseHash, MountLease, PageCount};

/// A transaction of a mount.
pub struct Submit {
    /// The mount that sent the transaction.
    pub mount: MountId,
    /// Its sequence number, its base and its expected result.
    pub submission: Submission,
    /// The pages, or the reason why they were rejected on arrival. A rejected transaction still
    /// goes to the writer thread, because it may be a retry of an attempt that has committed, and
    /// only the writer thread can rule that out.
    pub pages: Result<SubmittedPages, Rejection>,
    /// Held until the outcome is decided, even if the mount disconnects.
    pub lock: Arc<SubmitLock>,
}

/// The index of the commit, or `None` if the mount must ask the next leader.
pub type SubmitResult = Result<Option<u64>, Rejection>;

/// Why a mount's transaction will never commit. The mount logs the message.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    /// The mount's user may only read.
    #[error(
        "the mount's user lacks the permission `mount`, which no token has; grant it to a user in \
         the --auth file of every node"
    )]
    NotPermitted,
    /// An operator has blocked the writes.
    #[error("{}", wallaby_sql::WRITES_BLOCKED)]
    Blocked,
    /// The commit would be missing from the change feed.
    #[error(
        "change data capture is enabled, and the rows that a mount changes cannot be captured; \
         write through HTTP, or disable capture with POST /db/changes/disable"
    )]
    Capture,
    /// The transaction was made under an earlier epoch of the lease.
    #[error(
        "this mount has lost the lease to another, or a load has ended it; repeat the transaction \
         on the host that holds the lease"
    )]
    LeaseLost,
    /// The database has changed since the transaction's base.
    #[error(
        "another client committed after this transaction had lost the write lock, through a leader \
         change or by being idle; run the transaction again"
    )]
    Conflict,
    /// The pages are invalid, or could not be stored.
    #[error(transparent)]
    Pages(#[from] SubmitError),
}

/// Checks the transactions of mounts, and commits them through the gate.
pub(super) struct SubmitRunner<'a> {
    gate_state: &'a GateState,
    applied_state: &'a AppliedStateTracker,
    settings: &'a SettingsStore,
    reply_cache: &'a ReplyCache,
}

impl<'a> SubmitRunner<'a> {
    pub(super) fn new(setup: &'a WriterSetup) -> Self {
        Self {
            gate_state: &setup.gate_state,
            applied_state: &setup.applied_state,
            settings: &setup.settings,
            reply_cache: &setup.reply_cache,
        }
    }

    pub(super) fn run(&self, storage: &mut Storage<'_>, submit: Submit) -> SubmitResult {
        let submission = submit.submission;
        let lock = submit.lock;
        let key = IdempotencyKey::of_mount(submit.mount, submission.sequence);
        let gate_state = self.gate_state;
        // Read the position before the reply cache. A commit enters the reply cache before the
        // applied position advances, so if `latest` includes an earlier attempt, the lookup finds
        // it. In the other order, that attempt could be reported as a conflict.
        let latest = self.applied_state.positions().data;
        if let CacheLookup::Hit(_, index) = self.reply_cache.lookup(key)
            && !wallaby_mutants::is(Bug::MountRetryNotResolved)
        {
            return Ok(Some(index));
        }
        let is_leader = lock.queue.leadership.is_leader(lock.leader);
        let Some(open) = storage.get_mut().filter(|_| is_leader) else {
            return Ok(None);
        };
        // These settings cannot become stale before the commit. Settings change only with a commit,
        // and the fence rejects this delta if another commit comes first.
        let settings = self.settings.get();
        let holder = Some(submit.mount.0);
        let is_lost = |epoch| settings.mount_lease != MountLease { epoch, holder };
        if submission.lease_epoch.is_some_and(is_lost) {
            return Err(Rejection::LeaseLost);
        }
        if settings.capture_index.is_some() {
            return Err(Rejection::Capture);
        }
        if Tenant::current().blocks_writes() {
            return Err(Rejection::Blocked);
        }
        let checks_base = !wallaby_mutants::is(Bug::MountBaseIgnored);
        if checks_base && latest.map(|commit| commit.index) != Some(submission.base_index) {
            return Err(Rejection::Conflict);
        }
        let pages = submit.pages?;
        let page_count = PageCount(submission.page_count);
        let hash = checks_base.then_some(DatabaseHash(submission.hash));
        gate_state.open(lock.queue.ticket(lock.leader, Waiters::default()));
        gate_state.annotate(self.reply_cache.batch_metadata([(
            Some(key),
            false,
            &Reply::default(),
        )]));
        open.writer.distrust_schema();
        let validated = open.database.commit_submitted(&pages, page_count, hash);
        let outcome = gate_state.close();
        validated?;
        Ok(outcome.committed.map(|position| position.index))
    }
}
