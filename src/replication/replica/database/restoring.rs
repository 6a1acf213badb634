//! Loads the backup of `--auto-restore`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::backup::pin_snapshot;
use crate::slot::Slot;
use wallaby_runtime::health::promises::Capacity;
use wallaby_runtime::health::report::LoadProgress;
use wallaby_runtime::requests::{LeaderError, LoadOptions, RequestError, SqlResponse};
use wallaby_runtime::status::events::EventKind;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::scratch::check_space_with_reserve;
use wallaby_store::data_dir::upload::Upload;
use wallaby_store::disk::space::reserve;
use wallaby_wal::Settings;

/// Fills a new database from the backup of `--auto-restore`.
#[derive(Clone, Copy)]
pub struct Restoring<'a> {
    pub(super) slot: &'a Slot,
}

impl Restoring<'_> {
    /// Loads a backup if this node is the leader and the database has never been modified. The load
    /// is never forwarded, because the next leader may already have restored the backup and
    /// acknowledged writes. The same commit turns on foreign keys and change data capture if they
    /// are on in `archived`.
    pub async fn load(
        self,
        upload: Upload,
        archived: Option<Settings>,
        timeout: Duration,
    ) -> Result<SqlResponse, RequestError> {
        let replica = self.slot.replica()?;
        // Acquired before the check, so that no other load or leader can intervene.
        let permit = replica
            .loads
            .acquire_load_permit(None)
            .map_err(LeaderError::into_request_error)?;
        if !self.is_untouched().await? {
            let reason = "the database was modified before the restore started".to_owned();
            return Err(RequestError::Failed(reason));
        }
        let timeout = timeout + upload.load_time_max();
        let upload = Arc::new(upload);
        let options = LoadOptions::default();
        let loaded = replica
            .loads
            .load_with_permit(permit, &upload, &options, archived, None, timeout)
            .await;
        let served = loaded.map_err(LeaderError::into_request_error)?;
        // No client receives the notices, which include foreign key violations.
        for notice in served.reply.notices() {
            tracing::warn!(%notice, "the restored backup needs attention");
        }
        Ok(served)
    }

    /// Replaces the database with `file` from the archive, if this node is the leader.
    pub async fn replace(
        self,
        file: PathBuf,
        timeout: Duration,
    ) -> Result<SqlResponse, RequestError> {
        let upload = Arc::new(self.adopt(file).await?.verified());
        let options = LoadOptions {
            replace: Some(true),
            ..LoadOptions::default()
        };
        let timeout = timeout + upload.load_time_max();
        let replica = self.slot.replica()?;
        let loaded = replica
            .loads
            .load_as_leader(&upload, &options, None, timeout)
            .await;
        loaded.map_err(LeaderError::into_request_error)
    }

    /// Fails unless the disk has space for a second copy of the database, beyond its reserve.
    pub async fn check_space_for_copy(self) -> Result<(), RequestError> {
        let bytes = self.slot.replica()?.store.watches.database_bytes();
        let dir = self.slot.options.data_dir.clone();
        let reserve_bytes = reserve(&self.slot.options);
        let checked = blocking(move || check_space_with_reserve(&dir, bytes, reserve_bytes)).await;
        checked.map_err(|error| {
            RequestError::InvalidInput(format!(
                "a restore in place needs a second copy on the leader, which has {error}. Enlarge \
                 the disk, or see \"Replace a large database\" in `wallaby help backup`"
            ))
        })
    }

    /// Adds a restore of this database to the recent events.
    pub fn record_event(self, text: &str) {
        let authorizer = &self.slot.resources.authorizer;
        authorizer.record_event(EventKind::Restore, text);
    }

    /// Turns a file on the file system of the data directory into an upload, which deletes it.
    pub async fn adopt(self, file: PathBuf) -> Result<Upload, RequestError> {
        Upload::adopt(&self.slot.options, &self.slot.health.tenant, file).await
    }

    /// Whether the database is still in its initial state.
    pub async fn is_untouched(self) -> Result<bool, RequestError> {
        let snapshot = pin_snapshot(self.slot).await?;
        let is_untouched = blocking(move || snapshot.is_untouched()).await;
        is_untouched.map_err(|error| RequestError::Failed(error.to_string()))
    }

    /// Whether a load is appending pages, or has been interrupted at that.
    #[must_use]
    pub fn has_trailing_pages(self) -> bool {
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| replica.store.watches.has_trailing_pages())
    }

    /// The progress of the load that this node is replicating in steps, if any.
    #[must_use]
    pub fn progress(self) -> Option<LoadProgress> {
        self.slot.cell.get()?.store.watches.load_progress()
    }

    /// Shows a download in the status until the result, which sets its progress, is dropped.
    pub fn track_download(self) -> impl FnMut(&str) + Send + use<> {
        self.slot.health.host.track_download()
    }

    /// The progress of this node's downloads from the archive, for all databases.
    #[must_use]
    pub fn downloads(self) -> Vec<String> {
        self.slot.health.host.downloads()
    }

    /// Judges the volume of the default database. Reads memory only.
    #[must_use]
    pub fn capacity(self) -> Capacity {
        let replica = self.slot.cell.get();
        let store = replica.as_ref().map(|replica| &replica.store);
        let bytes = store.map_or(0, |store| store.watches.database_bytes());
        let is_shared = store.is_none_or(|store| store.settings.get().catalog.is_some());
        let slack_bytes = self.slot.disk_space.restore_slack_bytes(bytes, is_shared);
        match u64::try_from(-slack_bytes) {
            Ok(missing_bytes @ 1..) => Capacity::Lacks(missing_bytes),
            _ => Capacity::Sufficient,
        }
    }

    /// Returns `NotReady` while a restore is pending.
    pub fn check_restored(self) -> Result<(), RequestError> {
        let replica = self.slot.cell.get();
        replica.map_or(Ok(()), |replica| replica.restore.check_restored())
    }

    /// Records whether this node waits for a restore.
    pub fn set_pending(self, is_pending: bool) {
        self.slot
            .awaits_restore
            .store(is_pending, Ordering::Release);
    }
}
