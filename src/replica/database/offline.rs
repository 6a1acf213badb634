//! Offline recovery: the crash recovery of startup, without the network, readers or Raft.
//!
//! Crash tests use it to inspect thousands of data directories quickly.

use crate::api::blocking::blocking;
use crate::api::error::Error;
use crate::api::options::NodeOptions;
use crate::cluster::recover_cluster::recover_from_peers_file;
use crate::store::data_dir::take_data_dir;
use crate::store::identity::Identity;
use crate::store::rebuild;
use crate::store::recovery::{reconcile, recover};
use raft::log::Log;
use transport::BoxFuture;
use wal::Position;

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

/// Runs crash recovery on the data directory of a stopped node, then releases the database. Returns
/// `None` if the node does not belong to a cluster yet.
///
/// # Errors
///
/// As for [`Node::open`](crate::Node::open), except that corruption is only reported and no files
/// are moved aside.
pub fn recover_offline(options: &NodeOptions) -> BoxFuture<'_, Result<Option<Offline>, Error>> {
    Box::pin(async move {
        take_data_dir(options)?;
        let mut options = options.clone();
        rebuild::resume(&mut options)?;
        let name = options.name.as_deref();
        let identity =
            Identity::load_or_create(&options.data_dir, name, options.advertised_raft_addr())?;
        let identity = recover_from_peers_file(&options, identity).await?;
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
