//! What the archive asks of a node: the log as far as it is applied, and that it is kept meanwhile.

use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;

use super::running::Node;
use crate::api::{ArchiveStatus, Refusal};
use crate::cluster::recover_cluster::recovered_from;
use crate::store::disk_space::reserve;
use crate::store::scratch::{Scratch, check_room_beside};
use pages::{AutoVacuum, genesis_page};
use raft::position_of;
use wal::{ClusterId, CommitTime, DeltaHeader, PageSize, Position};

/// Deltas that stand in the log one after the other.
#[derive(Debug)]
pub struct Deltas {
    /// Each with its place; those that took no effect too.
    pub entries: Vec<(Position, Bytes)>,
    /// The last entry that was looked at.
    pub last: u64,
}

/// How far a node has applied its log.
#[derive(Clone, Copy, Debug)]
pub struct AppliedState {
    /// The cluster.
    pub cluster: ClusterId,
    /// The last applied index.
    pub index: u64,
    /// The last index that has been purged from the log.
    pub purged: u64,
    /// The last commit.
    pub data: Option<Position>,
    /// The timestamp of the last commit.
    pub time: CommitTime,
    /// Whether that timestamp is implausibly far ahead of this node's clock.
    pub is_clock_skewed: bool,
}

impl Node {
    /// The deltas after an entry, up to another one or what this node has applied. After so many
    /// bytes there are no more of them. `None`: the log does not go back so far any more. Blocks.
    ///
    /// # Errors
    ///
    /// `NotReady`, `Failed`.
    pub fn deltas_after(
        &self,
        index: u64,
        upto: u64,
        bytes_max: usize,
    ) -> Result<Option<Deltas>, Refusal> {
        let inner = self.inner()?;
        let upto = upto.min(inner.cluster.frontier.reached().index());
        let mut deltas = Deltas {
            entries: Vec::new(),
            last: index,
        };
        if upto <= index {
            return Ok(Some(deltas));
        }
        let read = inner.cluster.log.read_blocking(index + 1, upto, bytes_max);
        let read = read.map_err(|error| Refusal::Failed(error.to_string()))?;
        if read.first().map(|entry| entry.log_id.index) != Some(index + 1) {
            return Ok(None);
        }
        for entry in read {
            deltas.last = entry.log_id.index;
            match entry.payload {
                EntryPayload::Normal(payload) if !payload.0.is_empty() => {
                    let position = position_of(&entry.log_id);
                    deltas.entries.push((position, payload.0));
                }
                _ => {}
            }
        }
        Ok(Some(deltas))
    }

    /// How far this node has applied its log.
    ///
    /// # Errors
    ///
    /// `NotReady`.
    pub fn applied_state(&self) -> Result<AppliedState, Refusal> {
        let inner = self.inner()?;
        let missing = || Refusal::NotReady("this node has no cluster yet".to_owned());
        let cluster = inner.cluster.membership.cluster().ok_or_else(missing)?;
        let frontier = &inner.cluster.frontier;
        let reached = frontier.reached();
        Ok(AppliedState {
            cluster,
            index: reached.index(),
            purged: inner.cluster.log.purged().map_or(0, |id| id.index),
            data: reached.data,
            time: frontier.clock.last(),
            is_clock_skewed: frontier.clock.is_skewed(),
        })
    }

    /// The id that a cluster had before this node recovered it with `peers.json`. Blocks.
    pub fn recovered_from(&self, cluster: ClusterId) -> Option<ClusterId> {
        recovered_from(&self.options().data_dir, cluster).ok()?
    }

    /// Whether the log shows that a commit is the first one after the creation of the database.
    pub fn is_first_commit(&self, commit: Position) -> bool {
        let header = |at: Position| {
            let deltas = self.deltas_after(at.index - 1, at.index, 1).ok()??;
            DeltaHeader::peek(&deltas.entries.first()?.1)
        };
        let previous = header(commit).and_then(|it| header(it.base?));
        previous.is_some_and(|it| it.base.is_none())
    }

    /// The file of a database without tables.
    pub fn empty_database() -> Vec<u8> {
        genesis_page(PageSize::DEFAULT, AutoVacuum::None)
    }

    /// Commits an empty entry. Success proves that this node is the leader, and has applied
    /// everything that was committed before the call.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), Refusal> {
        let committed = self.inner()?.mark(timeout).await;
        committed
            .map(drop)
            .map_err(|error| error.unwrap_or(Refusal::LeaderNotFound))
    }

    /// Notes what has become known of the archive. The log behind its last entry is kept, as long
    /// as there is room for nodes that catch up.
    pub fn note_archive(&self, note: impl FnOnce(&mut ArchiveStatus)) {
        let cluster = self.inner().map(|inner| &inner.cluster).ok();
        if let Some(archive) = cluster.and_then(|cluster| cluster.archive.as_ref()) {
            note(&mut archive.lock());
        }
    }

    /// A name for a database that is to be as large as this one, where there is room for it and for
    /// what the log and the WAL may need meanwhile. The file goes with the name.
    ///
    /// # Errors
    ///
    /// `NotReady`, `Busy`, `Failed`.
    pub fn scratch(&self) -> Result<Scratch, Refusal> {
        let inner = self.inner()?;
        let dir = &inner.cluster.options.data_dir;
        let extent = *inner.cluster.watches.extent.borrow();
        let bytes = u64::from(extent.page_count) * u64::from(extent.page_size);
        let options = &inner.cluster.options;
        let spare = options.snapshot_wal_bytes_max + options.log_catch_up_bytes;
        check_room_beside(dir, bytes, reserve(options) + spare).map_err(Refusal::Busy)?;
        Scratch::name(dir).map_err(|error| Refusal::Failed(error.to_string()))
    }
}
