//! Types for forming a cluster: peer discovery, `wallaby init`, and manual recovery after the loss
//! of quorum.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;

use serde::{Deserialize, Serialize};

use crate::start::{Archive, SourceArchive};
use wallaby_api::init::{ArchiveSummary, Source};

/// A source of peer addresses in addition to
/// [`DatabaseConfig::join`](crate::config::DatabaseConfig::join), such as DNS or a key-value store.
pub trait Discovery: fmt::Debug + Send + Sync {
    /// Performs one lookup. The node calls this in every round of its search, because peers may
    /// appear late, and stops once it is a cluster member.
    ///
    /// The result may be [`DiscoveryResult::Bootstrap`] only if `may_bootstrap` is true. The node
    /// then relies on being the only one that bootstraps.
    fn discover(
        &self,
        may_bootstrap: bool,
    ) -> Pin<Box<dyn Future<Output = DiscoveryResult> + Send + '_>>;

    /// Why the last lookup found no nodes, for the error of a node that gives up.
    fn failure(&self) -> Option<String> {
        None
    }
}

/// The result of [`Discovery::discover`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DiscoveryResult {
    /// No other node exists, and later lookups will find this one. This node bootstraps the
    /// cluster.
    Bootstrap,
    /// The Raft addresses of nodes that may be members or may also want to bootstrap.
    Nodes(Vec<String>),
    /// The discovery service is unavailable. This time does not count toward the bootstrap timeout.
    Unavailable,
}

/// The part of `wallaby init` that knows archives and backups. Without a source, the cluster starts
/// empty. All methods block, and their errors are for the operator.
pub trait Initializer: fmt::Debug + Send + Sync {
    /// Checks that this node could start with `source`, and describes it if it is an archive.
    fn check(&self, source: Option<&Source>) -> Result<Option<ArchiveFacts>, InitializerError>;

    /// Durably makes `source` the initial data of this node's cluster, in place of any other.
    fn prepare(&self, source: Option<&Source>) -> Result<(), InitializerError>;

    /// Whether `source` is the one that was last prepared.
    fn is_prepared(&self, source: &Source) -> bool;

    /// Reads the node's own archive, and the one that `--auto-restore` names, if any.
    fn read_archives(&self) -> Result<(Archive, Option<SourceArchive>), InitializerError>;
}

/// The reason an [`Initializer`] rejects a source.
pub type InitializerError = Box<dyn Error + Send + Sync>;

/// What a node has found in the archive that a cluster is to start from.
#[derive(Deserialize, Serialize)]
pub struct ArchiveFacts {
    /// The description for the operator.
    pub summary: ArchiveSummary,
    /// In a recovery: the ID of the cluster that is replaced, and the Raft address of one of its
    /// nodes.
    pub replaced: Option<(u128, String)>,
}

/// The members of a cluster that is recovered manually, by `wallaby recover` or `peers.json`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Recovery {
    /// All members, including this node.
    pub members: Vec<RecoveryMember>,
    /// Further members by Raft ID, which have no log and will copy this node's database.
    pub joining: BTreeMap<u64, RecoveryMember>,
    /// The file that was read: the node's order, or a `peers.json`.
    pub file: PathBuf,
}

/// One member of a recovered cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RecoveryMember {
    /// The member's name; see [`NodeConfig::name`](crate::config::NodeConfig::name).
    pub name: String,
    /// The member's new Raft address, `host:port`.
    pub raft_addr: String,
    /// Whether the member is a voter.
    pub voter: bool,
}
