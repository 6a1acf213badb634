//! Offline recovery: the crash recovery of startup, without the network, readers or Raft.
//!
//! Crash tests use it to inspect thousands of data directories quickly.

use std::path::PathBuf;

use super::prepare::PreparedDirectory;
use wallaby_pages::StartLock;
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::identity::Identity;
use wallaby_store::recovery::{is_log_lost, reconcile, recover, recover_without_log};
use wallaby_transport::{BoxFuture, GroupId};
use wallaby_wal::{ClusterId, Position, Settings};

/// The state of a data directory after crash recovery.
pub struct Offline {
    /// The Raft log. Entries after `applied` may be uncommitted.
    pub log: Log,
    /// The last entry applied to the database file; `None` if there is no database yet.
    pub applied: Option<Position>,
    /// The last data entry applied to the database file.
    pub data: Option<Position>,
    /// The numbers of the corrupt pages in the database file.
    pub corrupt_pages: Vec<u32>,
}

impl Offline {
    /// Closes the log, and returns whether the replica has a delta after `index`. Blocks.
    ///
    /// # Errors
    ///
    /// The log cannot be read.
    pub fn close_and_check(self, index: u64) -> Result<bool, Error> {
        let applied = self.applied.map_or(0, |applied| applied.index);
        let has_delta = self.data.is_some_and(|data| data.index > index)
            || self.log.has_delta_after(index.max(applied))?;
        self.log.close();
        Ok(has_delta)
    }
}

/// Runs crash recovery on the data directory of a stopped node, then releases the database. Returns
/// `None` if the node does not belong to a cluster yet.
///
/// # Errors
///
/// As for [`Slot::open`](crate::Slot::open), except that corruption is only reported and no files
/// are moved aside.
pub fn recover_offline(
    node: &NodeConfig,
    options: &DatabaseConfig,
) -> BoxFuture<'static, Result<Option<Offline>, Error>> {
    let prepared = PreparedDirectory::prepare(GroupId::DEFAULT, node.clone(), options.clone());
    Box::pin(async move {
        let PreparedDirectory {
            options, identity, ..
        } = prepared.await?;
        let Some(cluster) = identity.cluster else {
            return Ok(None);
        };
        let recovered =
            blocking(move || recover(&options, cluster, identity.raft_id, None)).await?;
        let fence = recovered.fence;
        reconcile(recovered.log.clone(), fence.last_applied).await?;
        let corrupted = recovered.corrupted.iter().map(|page| page.number());
        Ok(Some(Offline {
            applied: fence.last_applied,
            data: fence.last_data,
            corrupt_pages: corrupted.collect(),
            log: recovered.log,
        }))
    })
}

/// Applies the whole log in a copy of a replica's directory, also the entries that are not known to
/// be committed: a lost quorum may have acknowledged them. Returns the database file. Blocks.
///
/// # Errors
///
/// The files are corrupt, or cannot be read or written.
pub fn salvage(mut options: DatabaseConfig, id: GroupId) -> Result<(PathBuf, Settings), Error> {
    options.is_salvaged = true;
    let mut identity = Identity::load_or_create(&options.data_dir, None, "")?;
    let cluster = ClusterId(id.0);
    let recovered = match recover(&options, cluster, identity.raft_id, None) {
        // The log of a replica whose identity was deleted belongs to an unknown Raft ID.
        Err(error) if is_log_lost(&error) || identity.cluster.is_none() => {
            recover_without_log(&options, cluster, &mut identity)?
        }
        recovered => recovered?,
    };
    recovered.log.close();
    let file = options.data_dir.join(StartLock::FILE_NAME);
    Ok((file, recovered.settings.get()))
}
