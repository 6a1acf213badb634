//! Inspects the archives of the named databases and of the catalog, without waking them.
//!
//! A database that is not written keeps its last snapshot for ever, so a lifecycle rule of the
//! bucket meets exactly the objects that a restore needs. The leader of the default database
//! inspects each database once a day, in an hour that follows from its UUID. Every hour, and when
//! an operator asks for the status, it also inspects a few in turn, which covers a small cluster.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::catalog::store::CatalogStore;
use crate::operations::Operations;
use crate::record::DatabaseId;
use wallaby_replica::Database;

/// Knows which archives have failed their last inspection.
pub(crate) struct Inspector {
    catalog: Arc<CatalogStore>,
    /// How long each inspection for an operator delays the next ones, because the store bills them.
    pause: Duration,
    /// The databases that counted as archived at the last assessment that trusted the archive.
    archived: watch::Sender<Vec<DatabaseId>>,
    /// Whether an operator has asked for the status since the last sample.
    is_wanted: AtomicBool,
    failed: Mutex<VecDeque<DatabaseId>>,
}

impl Inspector {
    pub(crate) fn new(catalog: &Arc<CatalogStore>, sleep_after: Duration) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            pause: sleep_after.clamp(INTERVAL, PAUSE_MAX),
            archived: watch::Sender::default(),
            is_wanted: AtomicBool::new(false),
            failed: Mutex::default(),
        })
    }

    /// Notes that an operator has asked for the status.
    pub(crate) fn request(&self) {
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Lets the inspections run that are due, and returns the databases that have failed so far.
    pub(crate) fn advance(&self, archived: Vec<DatabaseId>) -> Vec<DatabaseId> {
        self.archived.send_replace(archived);
        self.failed.lock().iter().copied().collect()
    }

    /// Runs until the host closes.
    pub(crate) async fn run(self: Arc<Self>, default: Database, operations: Arc<dyn Operations>) {
        let hour = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 3600;
        let mut assessments = self.archived.subscribe();
        let mut inspected_hour = hour();
        let mut sample_at = Instant::now();
        let mut turn = 0;
        while assessments.changed().await.is_ok() {
            self.inspect_failed(&*operations).await;
            let is_scheduled = default.is_leader() && inspected_hour != hour();
            let is_wanted =
                Instant::now() >= sample_at && self.is_wanted.swap(false, Ordering::Relaxed);
            if is_scheduled || is_wanted {
                let mut due = self.archived.borrow().clone();
                due.sort_unstable();
                turn %= due.len().max(1);
                due.rotate_left(turn);
                let others = due.split_off(due.len().min(SAMPLE));
                turn += due.len();
                sample_at = Instant::now() + self.pause.mul_f64(due.len() as f64);
                if is_scheduled {
                    inspected_hour = hour();
                    let is_due = |uuid: &DatabaseId| uuid.hash_with("") % 24 == inspected_hour % 24;
                    due.extend(others.into_iter().filter(is_due));
                }
                for uuid in due {
                    self.inspect(&*operations, uuid).await;
                }
            }
            sleep(INTERVAL).await;
        }
    }

    async fn inspect(&self, operations: &dyn Operations, uuid: DatabaseId) {
        if let Err(error) = operations.inspect(uuid).await
            && !self.failed.lock().contains(&uuid)
        {
            let database = self.catalog.describe(uuid);
            tracing::warn!(database, %error, "the archive of a database cannot be restored");
            self.failed.lock().push_back(uuid);
        }
    }

    /// Forgets the failures that have been repaired, up to the first that has not.
    async fn inspect_failed(&self, operations: &dyn Operations) {
        let next = || self.failed.lock().front().copied();
        while let Some(uuid) = next() {
            let record = self.catalog.by_uuid(uuid);
            let exists =
                uuid == DatabaseId::CATALOG || record.is_some_and(|found| !found.is_purged);
            if exists && operations.inspect(uuid).await.is_err() {
                return self.failed.lock().rotate_left(1);
            }
            self.failed.lock().pop_front();
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const SAMPLE: usize = 8;
