//! A snapshot that has been received and verified, and its installation into the main file.

use std::collections::BTreeSet;
use std::path::Path;

use tokio::sync::OwnedMutexGuard;

use crate::disk::space::install_step_bytes;
use crate::settings::SettingsStore;
use crate::snapshot::PinnedSnapshot;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::spool::{IncomingPages, Spool};
use wallaby_pages::{CheckpointRecord, DatabaseSnapshot, Installation, PageHashes, StartLock};
use wallaby_raft_log::codec::encode_membership;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::Error;
use wallaby_wal::PageNumber;

/// What one attempt at a transfer leaves for the next. Its lock also guards the spool file.
#[derive(Default)]
pub struct Resumption {
    /// Local pages that failed their hash check and must be included in the next transfer.
    pub suspect_pages: BTreeSet<PageNumber>,
    /// The open spool. Indexing it again would read all of it, while the leader's WAL grows.
    pub pages: Option<IncomingPages>,
}

/// A complete, verified snapshot: the received pages, plus a pinned local snapshot that supplies
/// the pages that were not sent.
pub struct ReceivedSnapshot {
    /// Describes the database that the snapshot produces.
    pub manifest: Manifest,
    /// The pages that the leader has sent.
    pub pages: IncomingPages,
    /// The local state that supplies the other pages, if there is a database.
    pub base: Option<PinnedSnapshot>,
    /// Grants exclusive access to the spool file.
    pub resumption: OwnedMutexGuard<Resumption>,
}

impl ReceivedSnapshot {
    /// Makes the snapshot durable, so that recovery can finish the installation after a crash.
    ///
    /// First adds the pages of `base` that recovery would not find in the main file. `current` is
    /// the current database, which must not change any more. Blocks.
    pub(crate) fn persist(
        self,
        dir: &Path,
        current: Option<&DatabaseSnapshot>,
    ) -> Result<Spool, Error> {
        let Self {
            manifest,
            mut pages,
            base,
            mut resumption,
        } = self;
        if let Some((base, current)) = base.as_ref().zip(current) {
            let size = manifest.page_size;
            let failed = |source| Error::io("read the database")(source);
            let mut image = vec![0; size.len()];
            for number in 1..=manifest.page_count.0.min(base.page_count().0) {
                let page = PageNumber::new(number).expect("page numbers start at 1");
                if page == size.lock_byte_page() || pages.contains(page) {
                    continue;
                }
                let [expected] = base.hashes(number..=number).map_err(failed)?[..] else {
                    unreachable!("one hash for one page");
                };
                // A page must be spooled if a later entry has changed it, or if it is only in the
                // WAL. A snapshot that only cuts off trailing pages needs a page for its commit.
                let resizes = number == 1 && current.page_count() != manifest.page_count;
                if current.page_hash(page) == Some(expected) && !current.is_in_wal(page) && !resizes
                {
                    continue;
                }
                if base.page(page, &mut image).map_err(failed)?.is_none() {
                    let what = format!("page {page} is corrupt");
                    return Err(failed(std::io::Error::other(what)));
                }
                pages.put(page, &image)?;
            }
        }
        drop(base);
        let spool = pages.finalize(dir, manifest)?;
        resumption.suspect_pages.clear();
        Ok(spool)
    }
}

/// Writes the spooled pages over the main file as of `record`, and saves a checkpoint record of the
/// result. Without a usable `record`, they form the whole database. Blocks.
pub(crate) fn install_in_place(
    options: &DatabaseConfig,
    lock: StartLock,
    spool: Spool,
    record: Option<&CheckpointRecord>,
    settings: &SettingsStore,
) -> Result<(StartLock, PageHashes), Error> {
    let manifest = spool.manifest().clone();
    let mut installation = match record.filter(|record| record.page_size == manifest.page_size) {
        Some(record) => Installation::begin(lock, record)?,
        None => Installation::replace(lock, manifest.page_size)?,
    };
    spool.install(
        &mut installation,
        &options.data_dir,
        install_step_bytes(options),
    )?;
    let (lock, mut hashes) = installation.finish(manifest.hash)?;
    settings.install_snapshot(&manifest);
    settings.sync()?;
    let membership = encode_membership(&manifest.membership);
    CheckpointRecord::save(
        &lock,
        &mut hashes,
        manifest.applied,
        manifest.data,
        &membership,
    )?;
    Ok((lock, hashes))
}
