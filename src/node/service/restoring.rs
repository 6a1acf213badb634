//! A new cluster whose database is still to come from a backup.
//!
//! Until then no statement writes: an application that finds no tables makes them, and either its
//! writes or the backup would be lost. Nor is the empty database copied, over that backup perhaps.
//! Reads are rejected too, because an empty result would be wrong. A node that was started without
//! `-auto-restore` learns from the leader that a restore is pending.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::read_index::Asking;
use super::running::{Inner, Node};
use crate::api::blocking::blocking;
use crate::api::{LoadOptions, NotLed, Refusal, Served};
use crate::peers::leader_call::Purpose;
use crate::store::upload::Upload;

const PENDING: &str = "the database is being restored (-auto-restore); see the leader's log";

impl Node {
    /// Loads a backup if this node leads, and the database is untouched. It is never handed on: the
    /// next leader may have restored it already, and acknowledged writes.
    pub async fn restore(&self, upload: Upload, timeout: Duration) -> Result<Served, Refusal> {
        let refusal = |not: NotLed| not.unwrap_or(Refusal::LeaderNotFound);
        let inner = self.inner()?;
        // Before the look, so that neither another load nor another leader comes in between.
        let turn = inner.turn_to_load(None).map_err(refusal)?;
        if !self.is_untouched().await? {
            return Err(Refusal::Failed("another one has come meanwhile".to_owned()));
        }
        let upload = Arc::new(upload);
        let options = LoadOptions::default();
        let loaded = inner.load_in(turn, &upload, &options, None, timeout).await;
        let served = loaded.map_err(refusal)?;
        // No client receives the remarks, which include foreign key violations.
        for remark in served.reply.remarks() {
            tracing::warn!(%remark, "the restored backup needs attention");
        }
        Ok(served)
    }

    /// Whether the database is the one that everybody begins with. A backup without tables has one
    /// page too, and its load counts as a change of the schema.
    pub async fn is_untouched(&self) -> Result<bool, Refusal> {
        let image = self.image().await?;
        blocking(move || match image.schema_cookie() {
            Ok(cookie) => Ok(cookie == 0 && image.page_count() == 1),
            Err(error) => Err(Refusal::Failed(error.to_string())),
        })
        .await
    }

    /// Refuses while the database is still to come.
    pub fn check_restored(&self) -> Result<(), Refusal> {
        let inner = self.shell.inner.get();
        inner.map_or(Ok(()), |inner| inner.check_restored())
    }

    /// The database has come.
    pub fn note_restored(&self) {
        if let Some(inner) = self.shell.inner.get() {
            inner.awaits_restore.store(false, Ordering::Release);
        }
    }
}

impl Inner {
    /// What is said while the database is still to come.
    pub(crate) fn restore_awaited(&self) -> Option<String> {
        let awaits = self.awaits_restore.load(Ordering::Acquire) || self.cluster_awaits_restore();
        awaits.then(|| PENDING.to_owned())
    }

    /// Whether the cluster was created for a restore that is still pending, on whichever node.
    pub(super) fn cluster_awaits_restore(&self) -> bool {
        !self.leader_restore.is_over.load(Ordering::Acquire)
            && self.page_count() <= 1
            && self.receipts.awaits_restore()
    }

    /// Rejects a read while this node awaits a restore whose data has not arrived.
    pub(crate) fn check_readable(&self) -> Result<(), Refusal> {
        match self.check_restored() {
            Err(_) if self.page_count() > 1 => Ok(()),
            checked => checked,
        }
    }

    /// The same for a read that does not otherwise involve the leader, which is asked only while
    /// the local database is empty. Without a leader, its last response applies.
    pub(crate) async fn check_locally_readable(&self, deadline: Instant) -> Result<(), Refusal> {
        let known = &self.leader_restore;
        if known.is_ruled_out.load(Ordering::Acquire) {
            return Ok(());
        }
        self.check_readable()?;
        match self.page_count() {
            0 => {
                return Err(Refusal::NotReady(
                    "the database does not exist yet".to_owned(),
                ));
            }
            1 if !self.cluster.raft.is_leader() => {
                let asking = Asking {
                    purpose: Purpose::Readiness,
                    caller: None,
                };
                let left = deadline.saturating_duration_since(Instant::now());
                let timeout = self.cluster.options.election_max().min(left / 2);
                match Box::pin(self.questions.ask(asking, timeout)).await {
                    // The restore may be complete on the leader and not yet applied here.
                    Some(Ok(position)) => self.applied(position.index, deadline).await?,
                    Some(Err(Some(refusal @ Refusal::NotReady(_)))) => {
                        known.was_reported.store(true, Ordering::Release);
                        return Err(refusal);
                    }
                    _ if known.was_reported.load(Ordering::Acquire) => {
                        return Err(Refusal::NotReady(PENDING.to_owned()));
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
        self.cluster.watches.extent.borrow().page_count
    }

    /// Rejects a request while this node awaits a restore.
    pub(crate) fn check_restored(&self) -> Result<(), Refusal> {
        let awaited = self.restore_awaited();
        awaited.map_or(Ok(()), |why| Err(Refusal::NotReady(why)))
    }
}
