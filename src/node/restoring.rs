//! A new cluster whose database is still to come from a backup.
//!
//! Until then no statement writes: an application that finds no tables makes them, and either its
//! writes or the backup would be lost. Nor is the empty database copied, over that backup perhaps.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::running::{Inner, Node};
use crate::api::blocking::blocking;
use crate::api::{LoadOptions, NotLed, Refusal, Served};
use crate::replica::upload::Upload;

impl Node {
    /// Loads a backup if this node leads, and the database is untouched. It is never handed on: the
    /// next leader may have restored it already, and acknowledged writes.
    pub(crate) async fn restore(
        &self,
        upload: Upload,
        timeout: Duration,
    ) -> Result<Served, Refusal> {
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
        loaded.map_err(refusal)
    }

    /// Whether the database is the one that everybody begins with. A backup without tables has one
    /// page too, and its load counts as a change of the schema.
    pub(crate) async fn is_untouched(&self) -> Result<bool, Refusal> {
        let image = self.image().await?;
        blocking(move || match image.schema_cookie() {
            Ok(cookie) => Ok(cookie == 0 && image.page_count() == 1),
            Err(error) => Err(Refusal::Failed(error.to_string())),
        })
        .await
    }

    /// Refuses while the database is still to come.
    pub(crate) fn check_restored(&self) -> Result<(), Refusal> {
        let inner = self.shell.inner.get();
        inner.map_or(Ok(()), |inner| inner.check_restored())
    }

    /// The database has come.
    pub(crate) fn note_restored(&self) {
        if let Some(inner) = self.shell.inner.get() {
            inner.awaits_restore.store(false, Ordering::Release);
        }
    }
}

impl Inner {
    /// What is said while the database is still to come.
    pub(crate) fn restore_awaited(&self) -> Option<String> {
        let why = "the database is being restored (-auto-restore); see the leader's log";
        let awaits = self.awaits_restore.load(Ordering::Acquire);
        awaits.then(|| why.to_owned())
    }

    /// Refuses with that.
    pub(crate) fn check_restored(&self) -> Result<(), Refusal> {
        let awaited = self.restore_awaited();
        awaited.map_or(Ok(()), |why| Err(Refusal::NotReady(why)))
    }
}
