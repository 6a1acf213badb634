//! The database's files and its write connection, from their opening or creation until they close.

mod inject;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::apply::applied_state::AppliedStateTracker;
use crate::apply::hash_chain::HashChain;
use crate::commit::gate::{GateState, QuorumGate};
use crate::data_dir::rescue_dir;
use crate::disk::space::DiskSpace;
use crate::recovery::commit_hint::CommitHint;
use crate::repair::Repairs;
use crate::settings::SettingsStore;
use crate::writer_thread::setup::WriterSetup;
use crate::writer_thread::watches::{DatabaseStats, WatchSenders};
use wallaby_pages::{Database, DatabaseOptions, PageCheck, PageHashes, StartLock, Wait};
use wallaby_runtime::config::{CloseMode, DatabaseConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_sql::{Readers, ReadersOptions, Writer, WriterOptions};
use wallaby_wal::PageNumber;

/// The writer thread's database, which may not exist yet.
pub(super) struct Storage<'a> {
    gate_state: &'a Arc<GateState>,
    applied_state: &'a AppliedStateTracker,
    commit_hint: &'a Arc<parking_lot::Mutex<CommitHint>>,
    settings: &'a SettingsStore,
    hash_chain: &'a HashChain,
    health: &'a Arc<Health>,
    disk_space: &'a Arc<DiskSpace>,
    counters: &'a Counters<NodeCounter>,
    watch_senders: &'a WatchSenders,
    repairs: &'a Arc<Repairs>,
    options: &'a DatabaseConfig,
    database_options: &'a DatabaseOptions,
    writer_options: &'a WriterOptions,
    readers_options: &'a ReadersOptions,
    state: DatabaseState,
}

/// Whether the database exists.
enum DatabaseState {
    /// The database has not been created yet. Holds the lock under which it will be created.
    Closed(Option<StartLock>),
    Open(Box<Open>),
}

/// A database that exists.
pub(super) struct Open {
    pub(super) writer: Writer,
    pub(super) database: Database,
    /// The spool of a snapshot that is installed but not yet covered by a checkpoint record.
    pub(super) installed: Option<PathBuf>,
}

impl Open {
    /// Bytes of the WAL in use. If shared memory is unreadable, the next commit reports the error.
    pub(super) fn wal_bytes(&self) -> u64 {
        self.database.wal_bytes().unwrap_or(0)
    }
}

impl<'a> Storage<'a> {
    /// Opens the database if `hashes` is given. `None` means that it has not been created yet.
    pub(super) fn new(
        setup: &'a WriterSetup,
        lock: StartLock,
        hashes: Option<PageHashes>,
        corrupted: &[PageNumber],
    ) -> Result<Self, Error> {
        let state = DatabaseState::Closed(None);
        let mut storage = Self {
            gate_state: &setup.gate_state,
            applied_state: &setup.applied_state,
            commit_hint: &setup.commit_hint,
            settings: &setup.settings,
            hash_chain: &setup.hash_chain,
            health: &setup.health,
            disk_space: &setup.disk_space,
            counters: &setup.counters,
            watch_senders: &setup.watch_senders,
            repairs: &setup.repairs,
            options: &setup.options,
            database_options: &setup.database_options,
            writer_options: &setup.writer_options,
            readers_options: &setup.readers_options,
            state,
        };
        match hashes {
            Some(hashes) => storage.open(lock, &hashes, corrupted)?,
            None => storage.state = DatabaseState::Closed(Some(lock)),
        }
        Ok(storage)
    }

    /// The database, if it exists.
    pub(super) fn get(&self) -> Option<&Open> {
        match &self.state {
            DatabaseState::Open(open) => Some(open),
            DatabaseState::Closed(_) => None,
        }
    }

    pub(super) fn get_mut(&mut self) -> Option<&mut Open> {
        match &mut self.state {
            DatabaseState::Open(open) => Some(open),
            DatabaseState::Closed(_) => None,
        }
    }

    /// See [`Database::settle`].
    pub(super) fn settle(&self, wait: Wait) {
        self.get().inspect(|open| open.database.settle(wait));
    }

    /// See [`Writer::set_idle`].
    pub(super) fn set_idle(&mut self, is_idle: bool) {
        if let Some(open) = self.get_mut() {
            open.writer.set_idle(open.database.connection(), is_idle);
        }
    }

    /// Prepares the write connection for a batch or a transaction. Replaces it if a large
    /// transaction has left memory that only a new connection frees.
    pub(super) fn prepare_connection(&mut self) {
        let options = self.writer_options;
        if let Some(open) = self.get_mut()
            && open.database.is_connection_bloated()
            && let Err(error) = open.database.replace_connection(|old, new| {
                open.writer.move_to(old, new, options).map_err(Error::from)
            })
        {
            tracing::warn!(%error, "cannot reopen the write connection to free its memory");
        }
        if let Some(open) = self.get_mut() {
            open.writer.borrow_cache(open.database.connection());
        }
    }

    pub(super) fn publish_stats(&self) {
        if let DatabaseState::Open(open) = &self.state {
            let pages = open.database.page_count();
            let page_size = open.database.page_size();
            self.disk_space.expect_growth(pages, page_size);
            // Another thread can publish a commit only while the writer thread runs SQL. It is not
            // running SQL now, so this position matches the page count and the hash below.
            let data = self.applied_state.positions().data;
            self.watch_senders.db_stats.send_replace(DatabaseStats {
                wal_bytes: open.wal_bytes(),
                page_count: open.database.page_count().0,
                header_page_count: open.database.header_page_count().0,
                page_size: open.database.page_size().bytes(),
                hash: open.database.hash().0,
                data_index: data.map_or(0, |data| data.index),
            });
        }
    }

    /// Closes the database, and marks it as cleanly closed unless the replica has failed. Snapshots
    /// and the recorder must have let go of the main file.
    pub(super) fn close(&mut self) {
        if let Some(readers) = self.watch_senders.readers.get() {
            readers.close();
        }
        if let DatabaseState::Open(open) =
            std::mem::replace(&mut self.state, DatabaseState::Closed(None))
        {
            let Open {
                writer, database, ..
            } = *open;
            drop(writer);
            if std::panic::catch_unwind(wallaby_pages::resume_callback_panic).is_err() {
                let cause = "a callback has panicked while a connection was closed";
                self.health.fail(cause.to_owned());
            }
            self.rescue_deleted_files();
            let close = match self.options.close_mode {
                CloseMode::Stop => Database::close,
                CloseMode::Sleep => Database::close_and_remove_wal,
            };
            if self.health.failure().is_none()
                && let Err(error) = close(database).map_err(Error::from)
            {
                // A full disk does not fail the replica here. A separate health check reports it,
                // and the next open recovers the database as after a crash.
                if error.is_disk_full() {
                    tracing::warn!(%error, "the database is not marked as cleanly closed");
                } else {
                    self.health
                        .fail(format!("cannot close the database: {error}"));
                }
            }
        }
    }

    /// If the database file has been deleted while open, copies its data to the rescue directory
    /// before closing the file loses it. This is done even if other replicas exist, because the
    /// same mistake may have deleted their files too. If the disk is full and this is a failed
    /// replica without peers, the copy is retried until it succeeds or the replica's slot is
    /// closed.
    fn rescue_deleted_files(&self) {
        let Some(page_check) = self.repairs.page_check() else {
            return;
        };
        let dir = rescue_dir(&self.options.data_dir, self.gate_state.cluster());
        let rescued = loop {
            let may_wait = self.health.failure().is_some()
                && self.repairs.is_alone()
                && !self.health.is_closing();
            match page_check.rescue(&dir).map_err(Error::from) {
                Err(error) if may_wait && error.is_disk_full() => {
                    self.health.incidents.set_rescue_pending(true);
                    std::thread::sleep(RESCUE_INTERVAL);
                }
                rescued => break rescued,
            }
        };
        self.health.incidents.set_rescue_pending(false);
        match rescued {
            Ok(false) => {}
            Ok(true) => tracing::warn!(
                dir = %dir.display(),
                "saved a copy of the deleted database file; see `wallaby help files`"
            ),
            Err(error) => tracing::error!(
                %error,
                "the deleted database file cannot be saved; see `wallaby help files`"
            ),
        }
    }

    /// Opens the database, first repairing any corrupt pages that prevent it from opening.
    fn open(
        &mut self,
        mut lock: StartLock,
        hashes: &PageHashes,
        corrupted: &[PageNumber],
    ) -> Result<(), Error> {
        let repairs = Arc::clone(self.repairs);
        let started = Instant::now();
        loop {
            let dir = lock.dir().to_owned();
            let path = lock.path().to_owned();
            let page_check = repairs.page_check_of(&path, hashes, corrupted);
            let Err(error) = self.open_watched(lock, hashes.clone(), &page_check) else {
                repairs.set_page_check(page_check);
                return Ok(());
            };
            let found = page_check.corrupt_pages();
            let Some(first) = found.first() else {
                return Err(error);
            };
            let what = page_check.describe(first.location);
            tracing::error!(%error, what, "cannot open the database because a page is corrupt");
            lock = StartLock::acquire(&dir, self.options.open_timeout)?;
            if !repairs.repair_before_open(&lock, hashes, &found)? {
                if repairs.is_alone() || started.elapsed() > OPEN_REPAIR_TIMEOUT {
                    // Not `Corrupt`, which would trigger a rebuild and move aside data that is
                    // otherwise intact.
                    let what = format!("{what} is corrupt; {RESTORE_ADVICE}");
                    return Err(Error::Configuration(what));
                }
                std::thread::sleep(OPEN_REPAIR_RETRY);
            }
        }
    }

    fn open_watched(
        &mut self,
        lock: StartLock,
        hashes: PageHashes,
        page_check: &Arc<PageCheck>,
    ) -> Result<(), Error> {
        let gate = Box::new(QuorumGate {
            gate_state: Arc::clone(self.gate_state),
            health: Arc::clone(self.health),
            disk_space: Arc::clone(self.disk_space),
            commit_hint: Arc::clone(self.commit_hint),
            db_stats: self.watch_senders.db_stats.clone(),
        });
        let options = *self.database_options;
        let database = Database::open_with_page_check(options, lock, hashes, gate, page_check)?;
        let mut writer = Writer::new(database.connection(), self.writer_options)?;
        writer.set_page_check(page_check);
        self.watch_senders
            .publisher
            .get_or_init(|| database.publisher());
        // Set the pragmas before the readers, because callers check the readers first.
        let _ = self.watch_senders.pragmas.set(writer.pragmas());
        let watched = Some(Arc::clone(page_check));
        let readers = Readers::open_verified(self.readers_options.clone(), watched);
        let readers = readers.map_err(Error::io("start the read threads"))?;
        if self.watch_senders.readers.set(readers).is_err() {
            unreachable!("the database is opened once");
        }
        self.state = DatabaseState::Open(Box::new(Open {
            writer,
            database,
            installed: None,
        }));
        self.publish_stats();
        Ok(())
    }

    fn take_lock(&mut self) -> Result<StartLock, Error> {
        match std::mem::replace(&mut self.state, DatabaseState::Closed(None)) {
            DatabaseState::Closed(Some(lock)) => Ok(lock),
            _ => Err(Error::Raft(
                "an earlier attempt to create the database failed".to_owned(),
            )),
        }
    }
}

/// Operator advice for an essential page that is corrupt and has no valid copy.
const RESTORE_ADVICE: &str = "start the other nodes, which may have a valid copy; otherwise \
     restore the database from a backup: move the data directory away, restart the node, and \
     POST the backup to /db/load";
/// How long to wait for peers, which may also be starting.
const OPEN_REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
const OPEN_REPAIR_RETRY: Duration = Duration::from_millis(200);
const RESCUE_INTERVAL: Duration = Duration::from_millis(250);
