//! The configuration of a mount.

use std::collections::BTreeSet;
use std::path::PathBuf;

/// What to mount, and where.
#[derive(Clone)]
pub struct MountConfig {
    /// The mount point. It is created if it does not exist.
    pub directory: PathBuf,
    /// The names of the databases to mount, of which there is at least one. Every mount acquires
    /// their leases in this order.
    pub databases: BTreeSet<String>,
    /// The directory for the local copy. By default, it is in the user's cache directory.
    pub cache: Option<PathBuf>,
    /// The name that operators see. By default, it is the host name and the mount point.
    pub name: Option<String>,
    /// The base URLs of some nodes, such as `http://node1:4001`.
    pub nodes: Vec<String>,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
    /// The CA certificates for https:// nodes. By default, the system's are trusted.
    pub ca_file: Option<PathBuf>,
    /// Whether other users have the access that the mount point's owner, group and mode grant.
    pub allows_others: bool,
    /// Whether the mount competes for the lease, and writes only while it holds it.
    pub wants_lease: bool,
}

/// The name of the database that every cluster has.
pub const DEFAULT_DATABASE: &str = "default";
