//! Recovery without a node: what a start does with the files before it speaks to anybody.
//!
//! For who wants to know what a data directory contains after a crash, thousands of times: no
//! network, no readers, no Raft.

use crate::api::blocking::blocking;
use crate::api::error::Error;
use crate::api::options::NodeOptions;
use crate::cluster::recover_cluster::refound;
use crate::store::data_dir::take_data_dir;
use crate::store::identity::Identity;
use crate::store::rebuild;
use crate::store::recovery::{reconcile, recover};
use raft::log::Log;
use transport::BoxFuture;
use wal::Position;

/// What a data directory contains, brought in order as a start would have done it.
pub struct Offline {
    /// The log. Entries after `applied` are in it, and perhaps not committed.
    pub log: Log,
    /// The last entry that the main file contains; `None`: there is no database yet.
    pub applied: Option<Position>,
    /// The last data entry that it contains.
    pub data: Option<Position>,
    /// Numbers of the pages of the main file that are not as they were written.
    pub damaged: Vec<u32>,
}

/// Does with the files of a node that is not running what its next start would do first, and lets
/// go of the database. `None`: the node belongs to no cluster yet.
///
/// # Errors
///
/// As [`Node::open`](crate::service::running::Node::open), except that damage is only reported:
/// nothing is set aside.
pub fn recover_offline(options: &NodeOptions) -> BoxFuture<'_, Result<Option<Offline>, Error>> {
    Box::pin(async move {
        take_data_dir(options)?;
        let mut options = options.clone();
        rebuild::resume(&mut options)?;
        let name = options.name.as_deref();
        let identity =
            Identity::load_or_create(&options.data_dir, name, options.advertised_raft_addr())?;
        let identity = refound(&options, identity).await?;
        let Some(cluster) = identity.cluster else {
            return Ok(None);
        };
        let recovered = blocking(move || recover(&options, cluster, identity.raft_id)).await?;
        let fence = recovered.fence;
        reconcile(recovered.log.clone(), fence.last_applied).await?;
        let damaged = recovered.damaged.iter().map(|page| page.number());
        Ok(Some(Offline {
            applied: fence.last_applied,
            data: fence.last_data,
            damaged: damaged.collect(),
            log: recovered.log,
        }))
    })
}
