//! Blocks access to a new cluster until `-auto-restore` has loaded its database.
//!
//! Writes are rejected: an application that finds no tables creates them, and then either its
//! writes or the backup would be lost. Backups are rejected, because the empty database could
//! overwrite the backup being restored. Reads are rejected, because an empty result would be wrong.
//! A node that was started without `-auto-restore` learns from the leader that a restore is
//! pending.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::node::{Inner, Node};
use super::read_index::ReadIndexKey;
use crate::api::blocking::blocking;
use crate::api::{LeaderError, LoadOptions, RequestError, SqlResponse};
use crate::peers::forward::ReadPurpose;
use crate::store::upload::Upload;
use wal::Settings;

const PENDING: &str = "the database is being restored (-auto-restore); see the leader's log";

impl Node {
    /// Loads a backup if this node is the leader and the database has never been modified. The load
    /// is never forwarded, because the next leader may already have restored the backup and
    /// acknowledged writes. The same commit turns on foreign keys and change data capture if they
    /// are on in `archived`.
    pub async fn restore(
        &self,
        upload: Upload,
        archived: Option<Settings>,
        timeout: Duration,
    ) -> Result<SqlResponse, RequestError> {
        let inner = self.inner()?;
        // Acquired before the check, so that no other load or leader can intervene.
        let permit = inner
            .acquire_load_permit(None)
            .map_err(LeaderError::into_request_error)?;
        if !self.is_untouched().await? {
            let reason = "the database was modified before the restore started".to_owned();
            return Err(RequestError::Failed(reason));
        }
        let timeout = timeout + upload.load_time_max();
        let upload = Arc::new(upload);
        let options = LoadOptions::default();
        let loaded = inner
            .load_with_permit(permit, &upload, &options, archived, None, timeout)
            .await;
        let served = loaded.map_err(LeaderError::into_request_error)?;
        // No client receives the notices, which include foreign key violations.
        for notice in served.reply.notices() {
            tracing::warn!(%notice, "the restored backup needs attention");
        }
        Ok(served)
    }

    /// Whether the database is still in its initial state. The page count alone is not enough: a
    /// backup without tables also has one page, but loading it changes the schema cookie.
    pub async fn is_untouched(&self) -> Result<bool, RequestError> {
        let snapshot = self.snapshot_reader().await?;
        blocking(move || match snapshot.schema_cookie() {
            Ok(cookie) => Ok(cookie == 0 && snapshot.page_count() == 1),
            Err(error) => Err(RequestError::Failed(error.to_string())),
        })
        .await
    }

    /// Returns `NotReady` while a restore is pending.
    pub fn check_restored(&self) -> Result<(), RequestError> {
        let inner = self.shell.slot.get();
        inner.map_or(Ok(()), |inner| inner.check_restored())
    }

    /// Records that this node no longer waits for a restore.
    pub fn mark_restored(&self) {
        self.shell.awaits_restore.store(false, Ordering::Release);
    }
}

impl Inner {
    /// The message for clients while a restore is pending.
    pub(crate) fn pending_restore_message(&self) -> Option<String> {
        let awaits = self.awaits_restore.load(Ordering::Acquire) || self.cluster_awaits_restore();
        awaits.then(|| PENDING.to_owned())
    }

    /// Whether the cluster was created for a restore that is still pending, on whichever node.
    pub(super) fn cluster_awaits_restore(&self) -> bool {
        !self.leader_restore.is_over.load(Ordering::Acquire)
            && self.page_count() <= 1
            && self.settings.get().awaits_restore
    }

    /// Rejects a read while this node awaits a restore whose data has not arrived.
    pub(crate) fn check_readable(&self) -> Result<(), RequestError> {
        match self.check_restored() {
            Err(_) if self.page_count() > 1 => Ok(()),
            checked => checked,
        }
    }

    /// Like [`Self::check_readable`], for a read that does not otherwise involve the leader. The
    /// leader is queried only while the local database is empty. Without a leader, its last reply
    /// applies.
    pub(crate) async fn check_locally_readable(
        &self,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let known = &self.leader_restore;
        if known.is_ruled_out.load(Ordering::Acquire) {
            return Ok(());
        }
        self.check_readable()?;
        match self.page_count() {
            0 => {
                return Err(RequestError::NotReady(
                    "the database does not exist yet".to_owned(),
                ));
            }
            1 if !self.cluster.raft.is_leader() => {
                let index_key = ReadIndexKey {
                    purpose: ReadPurpose::Readiness,
                    caller: None,
                };
                let left = deadline.saturating_duration_since(Instant::now());
                let timeout = self.cluster.options.election_timeout().min(left / 2);
                match Box::pin(self.read_index_batcher.submit(index_key, timeout)).await {
                    // The restore may be complete on the leader and not yet applied here.
                    Some(Ok(position)) => self.applied(position.index, deadline).await?,
                    Some(Err(LeaderError::Rejected(error @ RequestError::NotReady(_)))) => {
                        known.was_reported.store(true, Ordering::Release);
                        return Err(error);
                    }
                    _ if known.was_reported.load(Ordering::Acquire) => {
                        return Err(RequestError::NotReady(PENDING.to_owned()));
                    }
                    _ => return Ok(()),
                }
            }
            _ => {}
        }
        known.is_ruled_out.store(true, Ordering::Release);
        Ok(())
    }

    fn page_count(&self) -> u32 {
        self.cluster.watches.db_stats.borrow().page_count
    }

    /// Rejects a request while this node awaits a restore.
    pub(crate) fn check_restored(&self) -> Result<(), RequestError> {
        let awaited = self.pending_restore_message();
        awaited.map_or(Ok(()), |reason| Err(RequestError::NotReady(reason)))
    }
}
