//! Which nodes make a cluster, and who knows of them.

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;

/// Something that knows where nodes of the cluster may be, besides
/// [`NodeOptions::join`](super::NodeOptions::join): a directory of names, a store of keys.
pub trait Discovery: fmt::Debug + Send + Sync {
    /// Looks once. Asked in every round of the search, since nodes appear later than others, and
    /// never once the node belongs to a cluster and is a member of it. Only where `may_found`, the
    /// answer may be [`Found::Alone`], and is taken for a promise then.
    fn look(&self, may_found: bool) -> Pin<Box<dyn Future<Output = Found> + Send + '_>>;
}

/// What [`Discovery::look`] has found.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Found {
    /// There is no other node, and whoever asks later is told of this one: it starts the cluster.
    Alone,
    /// Raft addresses of nodes that may belong to the cluster, or want to start it too.
    Nodes(Vec<String>),
    /// Nobody could say. The time for the search does not run while this is so.
    Silence,
}

/// The nodes that are to go on as a cluster, from a file that an operator has written.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Recovery {
    /// All of them, this node included.
    pub members: Vec<RecoveryMember>,
    /// Where that was read. Renamed to `peers.info` beside it when it is done.
    pub file: PathBuf,
}

/// One node that is to go on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RecoveryMember {
    /// Its name, see [`NodeOptions::name`](super::NodeOptions::name).
    pub name: String,
    /// Its Raft address from now on, `host:port`.
    pub raft_addr: String,
    /// Whether it votes.
    pub voter: bool,
}
