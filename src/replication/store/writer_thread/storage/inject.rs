//! Writes replicated pages into the database: deltas from the log, and received snapshots.

use super::{DatabaseState, Storage};
use crate::apply::chunks::{StagedChunks, all_chunks, base_pages, first_hash, pages_of};
use crate::snapshot::received::{ReceivedSnapshot, install_in_place};
use crate::snapshot::spool::{Spool, remove_installed};
use crate::writer_thread::watches::DurableCheckpoint;
use wallaby_pages::{Change, CorruptPage, Database, DiskTarget, disk_call};
use wallaby_raft_log::codec::encode_membership;
use wallaby_runtime::error::Error;
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_wal::{Delta, Fence, PageNumber, Position};

impl Storage<'_> {
    /// Injects an accepted delta, retrying after page repairs, and advances the applied state.
    pub(in super::super) fn inject(
        &mut self,
        delta: &Delta,
        earlier: Option<&StagedChunks>,
        position: Position,
    ) -> Result<(), Error> {
        match &mut self.state {
            DatabaseState::Open(open) => {
                open.writer.distrust_schema();
                let before = first_hash(earlier, delta)?;
                let mut injected = inject_delta(&open.database, delta, earlier);
                while let Err(wallaby_pages::Error::CorruptPage(first)) = injected {
                    // The delta's patches need the old versions of their pages, which the peers
                    // overwrite at their next checkpoint. Fetch all corrupt ones at once: with one
                    // repair and one sync per page, the later pages might be gone by then.
                    let mut corrupt = corrupt_bases(&open.database, delta, earlier)?;
                    if !corrupt.contains(&first) {
                        corrupt.push(first);
                    }
                    if !self.repairs.repair_now(&corrupt)? {
                        break;
                    }
                    injected = inject_delta(&open.database, delta, earlier);
                }
                // The pages may be correct, and only their hashes in memory wrong. Recompute the
                // hashes from disk, and retry if they then match the hash that the delta expects.
                if matches!(injected, Err(wallaby_pages::Error::HashMismatch { .. }))
                    && open.database.hash() != before
                    && open.database.rehash(before)?
                {
                    injected = inject_delta(&open.database, delta, earlier);
                }
                injected?;
            }
            DatabaseState::Closed(_) => self.create(delta, position)?,
        }
        self.applied_state.advance(|state| {
            state.fence = Fence::at(Some(position), Some(position));
        });
        Ok(())
    }

    /// Creates the database from the genesis entry: the first data entry, which contains page 1
    /// only.
    fn create(&mut self, delta: &Delta, position: Position) -> Result<(), Error> {
        let Some((PageNumber::FIRST, image)) = delta
            .full_pages()
            .next()
            .transpose()
            .map_err(wallaby_pages::Error::from)?
            .filter(|_| delta.len() == 1)
        else {
            let what = format!("the first data entry {position} is not a single page image");
            return Err(Error::Raft(what));
        };
        let state = self.applied_state.state();
        let membership = state.materialized_membership().clone();
        let encoded = encode_membership(&membership);
        let lock = self.take_lock()?;
        // Make the entry's settings durable first. The new database's checkpoint record covers this
        // entry, so recovery will not replay it.
        self.settings.sync()?;
        let create = || wallaby_pages::create(&lock, &image, position, Some(position), &encoded);
        let hashes = disk_call(DiskTarget::Database, create)?;
        if hashes.sum() != delta.header().hash_after {
            let expected = delta.header().hash_after;
            let found = hashes.sum();
            return Err(wallaby_pages::Error::HashMismatch { expected, found }.into());
        }
        let recorded = &self.watch_senders.recorded;
        recorded.send_replace(Some(DurableCheckpoint {
            applied: position,
            membership,
        }));
        self.open(lock, &hashes, &[])
    }

    /// Installs a snapshot: first makes the spool durable, then writes its pages to the database.
    ///
    /// An open database gets the pages through its WAL, so that readers can continue. That needs
    /// disk space for a third copy of the pages, besides the spool and the main file. If the space
    /// is lacking, the replica is reopened, and recovery writes the pages directly to the main
    /// file.
    pub(in super::super) fn install(&mut self, received: ReceivedSnapshot) -> Result<(), Error> {
        let dir = self.options.data_dir.clone();
        let now = match &self.state {
            DatabaseState::Open(open) => Some(open.database.snapshot()?),
            DatabaseState::Closed(_) => None,
        };
        let spool = received.persist(&dir, now.as_ref())?;
        tracing::debug!("the received snapshot is ready to install");
        drop(now);
        let manifest = spool.manifest().clone();
        if self.get().is_some() && !self.fits_in_wal(&spool) {
            self.counters.count(NodeCounter::SnapshotsInstalled);
            self.health
                .reopen("a snapshot is being installed in place, to save disk space");
            return Ok(());
        }
        if let DatabaseState::Open(open) = &mut self.state {
            open.writer.distrust_schema();
            self.settings.install_snapshot(&manifest);
            let mut pages = spool.pages();
            let hash_before = open.database.hash();
            if !spool.is_empty() || hash_before != manifest.hash {
                let change = Change {
                    page_count: manifest.page_count,
                    hash_before,
                    hash_after: manifest.hash,
                    pages: &mut pages,
                };
                open.database.inject(change)?;
            }
            open.installed = Some(spool.path().to_owned());
        } else {
            let lock = self.take_lock()?;
            let (lock, hashes) = install_in_place(self.options, lock, spool, None, self.settings)?;
            remove_installed(&dir)?;
            self.open(lock, &hashes, &[])?;
        }
        if let Some(data) = manifest.data {
            self.hash_chain.record(data, manifest.hash);
        }
        self.applied_state.advance(|state| {
            state.fence = Fence::at(Some(manifest.applied), manifest.data);
            state.membership = manifest.membership.clone();
        });
        self.counters.count(NodeCounter::SnapshotsInstalled);
        Ok(())
    }

    fn fits_in_wal(&self, spool: &Spool) -> bool {
        let manifest = spool.manifest();
        let bytes = spool.wal_bytes();
        let database_bytes = manifest.page_count.file_bytes(manifest.page_size);
        // The WAL-index and the page hashes grow too.
        let bytes = bytes + bytes / 16;
        self.disk_space
            .check_snapshot(database_bytes, 0, bytes..=bytes)
            .is_ok()
    }
}

fn corrupt_bases(
    database: &Database,
    delta: &Delta,
    earlier: Option<&StagedChunks>,
) -> Result<Vec<CorruptPage>, wallaby_pages::Error> {
    let published = database.published()?;
    let mut image = vec![0; delta.header().page_size.len()];
    let mut corrupt = Vec::new();
    for page in base_pages(earlier, delta)? {
        match published.read(page, &mut image) {
            Err(wallaby_pages::Error::CorruptPage(corruption)) => corrupt.push(corruption),
            read => read?,
        }
    }
    Ok(corrupt)
}

fn inject_delta(
    database: &Database,
    delta: &Delta,
    earlier: Option<&StagedChunks>,
) -> Result<(), wallaby_pages::Error> {
    let header = delta.header();
    let hash_before = first_hash(earlier, delta)?;
    // Check the hash first: patches applied to the wrong state would fail or produce garbage.
    let expected = hash_before;
    let found = database.hash();
    if expected != found {
        return Err(wallaby_pages::Error::HashMismatch { expected, found });
    }
    let published = database.published()?;
    let old = |page, image: &mut [u8]| published.read(page, image);
    let mut chunks = all_chunks(earlier, delta).map(|chunk| pages_of(&chunk?, old));
    // Injection may restart the WAL, which can hold the only good copy of a corrupt base page.
    let first = chunks.next().transpose()?;
    let mut pages = first
        .map(Ok)
        .into_iter()
        .chain(chunks)
        .flat_map(|pages| match pages {
            Ok(pages) => Vec::from_iter(pages.into_iter().map(Ok)),
            Err(error) => vec![Err(error)],
        });
    database.inject(Change {
        page_count: header.page_count,
        hash_before,
        hash_after: header.hash_after,
        pages: &mut pages,
    })
}
