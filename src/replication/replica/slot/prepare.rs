//! The first step of opening a database: taking its directory, and learning its identity there.

use wallaby_consensus::cluster::recover_cluster::{recover_from_peers_file, recovered_from};
use wallaby_runtime::config::{DatabaseConfig, MembershipPolicy, NodeConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::identity::{Identity, own_cluster};
use wallaby_store::data_dir::take_data_dir;
use wallaby_store::recovery::rebuild;
use wallaby_transport::{BoxFuture, GroupId};
use wallaby_wal::ClusterId;

/// A data directory that holds a replica of the right database, or is ready for a new one.
pub struct PreparedDirectory {
    pub(super) id: GroupId,
    pub(super) node: NodeConfig,
    pub(super) options: DatabaseConfig,
    pub(super) identity: Identity,
}

impl PreparedDirectory {
    /// Creates the directory if necessary, and completes a rebuild or a manual recovery in it.
    ///
    /// # Errors
    ///
    /// [`Error`] describes the problem with the configuration or the directory, and the remedy.
    pub fn prepare(
        id: GroupId,
        node: NodeConfig,
        mut options: DatabaseConfig,
    ) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            let load = move || {
                take_data_dir(&node, &options)?;
                rebuild::resume(&node, &mut options)?;
                let identity = identity_of(id, &node, &options)?;
                Ok::<_, Error>((node, options, identity))
            };
            let (node, options, identity) = blocking(load).await?;
            let identity = recover_from_peers_file(&node, &options, identity).await?;
            Ok(Self {
                id,
                node,
                options,
                identity,
            })
        })
    }

    /// If opening has failed with `error` because the files are corrupt, moves them aside and
    /// returns `true`. The next attempt then copies the database from its peers. Blocks.
    ///
    /// # Errors
    ///
    /// There is no peer to copy from, or the files cannot be moved.
    pub fn set_aside(
        node: &NodeConfig,
        options: &DatabaseConfig,
        error: &Error,
    ) -> Result<bool, Error> {
        // A manual cluster recovery depends on this node's data, so never rebuild during one.
        if !rebuild::is_corruption(error) || options.recovery.is_some() {
            return Ok(false);
        }
        rebuild::begin(node, &mut options.clone(), error).map(|()| true)
    }

    /// Whether opening has failed with `error` because the files are corrupt.
    #[must_use]
    pub fn is_corrupt(error: &Error) -> bool {
        rebuild::is_corruption(error)
    }

    /// The replica's Raft id.
    #[must_use]
    pub const fn raft_id(&self) -> u64 {
        self.identity.raft_id
    }

    /// The replica's cluster, if it has found one.
    #[must_use]
    pub const fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster
    }

    /// The cluster from which this one was recovered with `peers.json`, if any. Blocks.
    ///
    /// # Errors
    ///
    /// The record of that recovery cannot be read.
    pub fn predecessor(&self) -> Result<Option<ClusterId>, Error> {
        let read = |cluster| recovered_from(&self.options.data_dir, cluster);
        self.cluster().map_or(Ok(None), read)
    }
}

/// Loads the identity. A new replica of another database than the default one needs no search for
/// its cluster id, and starts the Raft group unless it is to join one.
fn identity_of(
    id: GroupId,
    node: &NodeConfig,
    options: &DatabaseConfig,
) -> Result<Identity, Error> {
    let dir = &options.data_dir;
    let name = node.name.as_deref();
    let mut identity = Identity::load_or_create(dir, name, node.advertised_raft_addr())?;
    let Some(own) = own_cluster(id) else {
        return Ok(identity);
    };
    if options.recovery.is_some() || options.bootstrap_expect > 0 || options.discovery.is_some() {
        let what = "only the default database can use peers.json, --bootstrap-expect or discovery";
        return Err(Error::Configuration(what.to_owned()));
    }
    match identity.cluster {
        Some(found) if found != own => Err(Error::Configuration(format!(
            "{} belongs to {found}, not to {own}; give each database its own directory",
            dir.display()
        ))),
        Some(_) => Ok(identity),
        None => {
            identity.cluster = Some(own);
            identity.is_bootstrapper =
                options.join.is_empty() && options.membership == MembershipPolicy::SelfManaged;
            identity.save(dir).map(|()| identity)
        }
    }
}
