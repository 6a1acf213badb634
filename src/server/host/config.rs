//! The configuration of a host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::operations::Operations;
use wallaby_runtime::auth::CredentialStore;
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::memory::MemoryLimit;
use wallaby_transport::{CertificateOptions, Sockets, SystemSockets};

/// The configuration of a process; `wallaby serve` fills it from its flags.
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// The node's name and addresses.
    pub node: NodeConfig,
    /// The default database. Its directory also holds the temporary files of the process.
    pub database: DatabaseConfig,
    /// The named databases, which otherwise take the options of the default one.
    pub databases: DatabasesConfig,
    /// The memory of the whole process, which sets every budget that has no option of its own.
    pub memory: MemoryLimit,
    /// The file with the cluster key.
    pub cluster_key: Option<PathBuf>,
    /// The operator's own certificates, used instead of the cluster key.
    pub node_certificates: Option<CertificateOptions>,
    /// Whether to allow unauthenticated connections to peers on other machines.
    pub insecure_cluster: bool,
    /// The timeout for connecting to a peer, not counting the DNS lookup.
    pub connect_timeout: Duration,
    /// Creates the socket for peer connections.
    pub sockets: Arc<dyn Sockets>,
    /// Authorizes requests, including forwarded ones. `None` allows every request.
    pub credential_store: Option<Arc<dyn CredentialStore>>,
    /// The values that all voters must share, by the name that the status shows.
    pub compared_settings: BTreeMap<String, String>,
    /// Leaders hand over to a healthy voter with a higher value.
    pub leader_priority: u8,
    /// The maximum number of reader threads.
    pub readers: usize,
    /// The number of threads for Raft and QUIC.
    pub raft_threads: usize,
    /// The number of threads for the replicas of many named databases.
    pub bulk_threads: usize,
    /// Bytes that SQLite may allocate in this process.
    pub heap_bytes_max: u64,
    /// The disk space for large results, sorts and statement journals.
    pub spill_bytes_max: u64,
}

/// The placement, sleep and retention of named databases.
#[derive(Clone, Debug)]
pub struct DatabasesConfig {
    /// This node's failure domain.
    pub zone: Option<String>,
    /// The number of voters of each database. The highest value of all members applies.
    pub replicas: usize,
    /// How long a database stays awake without a client.
    pub sleep_after: Duration,
    /// The number of replicas that may be open. `None` derives it from the memory limit.
    pub open_max: Option<usize>,
    /// How long a deleted database can be brought back.
    pub deleted_retention: Duration,
    /// The archive and the background jobs.
    pub operations: Option<Arc<dyn Operations>>,
}

impl Default for DatabasesConfig {
    fn default() -> Self {
        Self {
            zone: None,
            replicas: 3,
            sleep_after: Duration::from_secs(30),
            open_max: None,
            deleted_retention: Duration::from_secs(24 * 60 * 60),
            operations: None,
        }
    }
}

impl HostConfig {
    /// The defaults of `wallaby serve` for a node on these addresses, with 8 GiB of memory.
    #[must_use]
    pub fn new(data_dir: PathBuf, raft_addr: String, http_adv_addr: String) -> Self {
        let database = DatabaseConfig::new(data_dir);
        let memory = database.memory;
        Self {
            node: NodeConfig::new(raft_addr, http_adv_addr),
            database,
            databases: DatabasesConfig::default(),
            memory,
            cluster_key: None,
            node_certificates: None,
            insecure_cluster: false,
            connect_timeout: CONNECT_TIMEOUT,
            sockets: Arc::new(SystemSockets),
            credential_store: None,
            compared_settings: BTreeMap::new(),
            leader_priority: 0,
            readers: memory.readers(),
            raft_threads: RAFT_THREADS,
            bulk_threads: 1,
            heap_bytes_max: memory.heap_bytes(),
            spill_bytes_max: SPILL_BYTES_MAX,
        }
    }
}

/// The default number of Raft workers. Each commit would wake a third worker, mostly in vain.
const RAFT_THREADS: usize = 2;
/// The default timeout for connecting to a peer. A handshake takes two or three round trips, and a
/// lost packet adds about three.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The default disk space for spill files, which is enough to sort the largest transaction of 4 GiB
/// and to keep its journal.
const SPILL_BYTES_MAX: u64 = 16 << 30;
