//! Node startup: takes the data directory, finds the cluster, runs recovery, and starts Raft.

mod assemble;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::handler::{Peers, Shared};
use super::node::{Inner, Node, Shell};
use crate::api::active_requests::ActiveRequests;
use crate::api::audit::AuditLog;
use crate::api::authorizer::Authorizer;
use crate::api::blocking::blocking;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::error::Error;
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use crate::cluster::Cluster;
use crate::cluster::add_member::MemberChanges;
use crate::cluster::join::maintain_membership;
use crate::cluster::join_auth::JoinAuthorizer;
use crate::cluster::listen::listen;
use crate::cluster::membership::{BootstrapAction, Membership};
use crate::cluster::recover_cluster::recover_from_peers_file;
use crate::cluster::relocation;
use crate::cluster::search::ClusterSearch;
use crate::cluster::validation::MessageValidator;
use crate::peers::addresses::Addresses;
use crate::peers::append_feed::AwaitedIndex;
use crate::peers::quorum::Quorum;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::store::Raft;
use crate::store::data_dir::take_data_dir;
use crate::store::disk_space::{BlockedOperation, DiskSpace};
use crate::store::disk_watch::DiskWatch;
use crate::store::hash_chain::HashChain;
use crate::store::identity::Identity;
use crate::store::rebuild;
use crate::store::recovery::{Recovered, recover};
use pages::SpillOptions;
use pages::assert_version;
use sql::{STACK_BYTES, set_temp_directory};
use transport::BoxFuture;
use transport::Endpoint;
use wal::ClusterId;

/// The state shared by components that start at different times.
struct Assembly {
    options: NodeOptions,
    authorizer: Arc<Authorizer>,
    membership: Arc<Membership>,
    health: Arc<Health>,
    counters: Arc<Counters<NodeCounter>>,
    endpoint: Endpoint,
    disk_space: Arc<DiskSpace>,
    raft: Arc<OnceLock<Raft>>,
    handler_node: Arc<OnceLock<Weak<Inner>>>,
    cluster: Arc<OnceLock<Weak<Cluster>>>,
    snapshots: Arc<SnapshotReceiver>,
    member_changes: Arc<MemberChanges>,
    addresses: Arc<Addresses>,
    hash_chain: Arc<HashChain>,
    validator: Arc<MessageValidator>,
    awaited: AwaitedIndex,
    active_requests: Arc<ActiveRequests>,
    quorum: Quorum,
    raft_id: u64,
}

impl Node {
    /// Opens the data directory and starts the node. If the node must first find a cluster, the
    /// search continues in the background and requests fail with `NotReady` until it succeeds.
    ///
    /// # Errors
    ///
    /// [`Error`] describes the problem with the options or the data directory, and the remedy.
    pub fn open(options: NodeOptions) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            assert_version()?;
            take_data_dir(&options)?;
            set_temp_directory(&options.data_dir);
            let spill = SpillOptions {
                dir: options.data_dir.clone(),
                memory_bytes_max: options.memory.spill_bytes(),
                disk_bytes_max: options.spill_bytes_max,
                disk_reserve_bytes: crate::store::disk_space::reserve(&options),
            };
            spill.install();
            let mut options = options;
            rebuild::resume(&mut options)?;
            match Self::open_once(options.clone()).await {
                // A manual cluster recovery depends on this node's data, so never rebuild during
                // one.
                Err(corruption)
                    if rebuild::is_corruption(&corruption) && options.recovery.is_none() =>
                {
                    rebuild::begin(&mut options, &corruption)?;
                    Self::open_once(options).await
                }
                opened => opened,
            }
        })
    }

    async fn open_once(options: NodeOptions) -> Result<Self, Error> {
        let health = Arc::new(Health::default());
        let disk_calls = health.disk.calls.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .on_thread_start(move || disk_calls.attach_thread())
            .worker_threads(RAFT_THREADS)
            .thread_name("raft")
            .thread_stack_size(STACK_BYTES)
            .enable_all()
            .build()
            .map_err(Error::io("start the Raft runtime"))?;
        let runtimes = [Handle::current(), runtime.handle().clone()];
        let disk_watch = DiskWatch::start(&options, Arc::clone(&health), runtimes);
        let started = async {
            let disk_watch = disk_watch.map_err(Error::io("start the disk watch thread"))?;
            let shell = runtime.spawn(start(options, health)).await;
            let shell = shell.map_err(|error| Error::Raft(error.to_string()))??;
            Ok::<_, Error>((shell, disk_watch))
        };
        let started = started.await;
        match started {
            Ok((shell, disk_watch)) => {
                *shell.runtime.lock() = Some((runtime, disk_watch));
                Ok(Self { shell })
            }
            Err(error) => {
                // Dropping the runtime would block this async worker until its threads exit. The
                // wait is still needed, because the next attempt uses the same port.
                blocking(|| runtime.shutdown_timeout(TASK_SHUTDOWN_TIMEOUT)).await;
                Err(error)
            }
        }
    }
}

/// Runs on the Raft runtime, so that all tasks it spawns run there too.
async fn start(options: NodeOptions, health: Arc<Health>) -> Result<Arc<Shell>, Error> {
    let name = options.name.as_deref();
    let identity =
        Identity::load_or_create(&options.data_dir, name, options.advertised_raft_addr())?;
    let identity = recover_from_peers_file(&options, identity).await?;
    let member = identity.member(&options);
    let endpoint = listen(&options, &identity)?;
    relocation::check_original_stopped(&options, identity.raft_id, &endpoint).await?;
    let raft = Arc::new(OnceLock::new());
    let counters = Arc::<Counters<NodeCounter>>::default();
    let (assigned, raft_id) = (identity.cluster, identity.raft_id);
    let membership = Membership::new(
        options.data_dir.clone(),
        identity,
        member,
        ClusterSearch::of(&options),
        Arc::clone(&raft),
        Arc::clone(&health),
    );
    let (handler_node, cluster) = (Arc::new(OnceLock::new()), Arc::default());
    let addresses = Addresses::new(&raft);
    let hash_chain = HashChain::new(&options.data_dir, &health, &raft);
    let validator = MessageValidator::new(raft_id, &raft, &cluster);
    let quorum = Quorum::default();
    let member_changes = MemberChanges::new(&raft, &quorum, &endpoint, raft_id, &counters);
    let authorizer = Arc::new(Authorizer::new(&options, audit_log(&handler_node)));
    let snapshots = SnapshotReceiver::new(options.data_dir.clone(), Arc::clone(&counters));
    let snapshots = Arc::new(snapshots);
    endpoint.serve(Arc::new(Shared(Arc::new(Peers {
        gate: JoinAuthorizer::new(Arc::clone(&authorizer)),
        membership: Arc::clone(&membership),
        member_changes: Arc::clone(&member_changes),
        addresses: Arc::clone(&addresses),
        hash_chain: Arc::clone(&hash_chain),
        has_webhook: options.changes.has_webhook,
        validator: Arc::clone(&validator),
        raft: Arc::clone(&raft),
        counters: Arc::clone(&counters),
        snapshots: Arc::clone(&snapshots),
        node: Arc::clone(&handler_node),
    }))));
    let assembly = Assembly {
        disk_space: Arc::new(DiskSpace::new(&options)),
        options,
        authorizer,
        membership,
        health,
        counters,
        endpoint,
        raft,
        handler_node,
        cluster,
        snapshots,
        member_changes,
        addresses,
        hash_chain,
        validator,
        awaited: AwaitedIndex::default(),
        active_requests: Arc::default(),
        quorum,
        raft_id,
    };
    let shell = assembly.shell();
    assembly.launch(&shell, assigned).await?;
    Ok(shell)
}

/// Creates the audit log. `node` is set later, when startup is complete.
fn audit_log(node: &Arc<OnceLock<Weak<Inner>>>) -> AuditLog {
    let node = Arc::clone(node);
    AuditLog::new(move || {
        let inner = node.get().and_then(Weak::upgrade);
        inner.map_or(0, |inner| inner.cluster.applied_state.positions().index())
    })
}

impl Assembly {
    /// The part of the node that exists before it has a cluster.
    fn shell(&self) -> Arc<Shell> {
        Arc::new(Shell {
            options: self.options.clone(),
            authorizer: Arc::clone(&self.authorizer),
            membership: Arc::clone(&self.membership),
            health: Arc::clone(&self.health),
            counters: Arc::clone(&self.counters),
            endpoint: self.endpoint.clone(),
            disk_space: Arc::clone(&self.disk_space),
            active_requests: Arc::clone(&self.active_requests),
            inner: OnceLock::new(),
            runtime: Mutex::new(None),
        })
    }

    /// Completes startup now, or in the background if the node must wait for a cluster or for disk
    /// space.
    async fn launch(self, shell: &Arc<Shell>, assigned: Option<ClusterId>) -> Result<(), Error> {
        let recovered = match assigned {
            Some(cluster) => Some(self.recover(cluster).await),
            None => None,
        };
        let waits = matches!(&recovered, Some(Err(error)) if error.is_disk_full());
        let me = &self.membership.member.raft_addr;
        if !waits && (self.membership.search.is_alone(me) || assigned.is_some()) {
            let ran = match recovered.transpose() {
                Ok(recovered) => self.run(shell, recovered).await,
                Err(error) => Err(error),
            };
            if ran.is_err() {
                // Another attempt may follow, and needs the port.
                shell.endpoint.close().await;
            }
            return ran;
        }
        let shell = Arc::clone(shell);
        tokio::spawn(async move {
            let recovered = match assigned {
                Some(cluster) => self.recover_when_space_available(cluster).await.map(Some),
                None => Ok(None),
            };
            let ran = match recovered {
                Ok(recovered) => self.run(&shell, recovered).await,
                Err(error) => Err(error),
            };
            if let Err(error) = ran {
                shell.health.fail(error.to_string());
            }
        });
        Ok(())
    }

    /// Finds the cluster, runs recovery if it has not run yet, and starts Raft.
    async fn run(self, shell: &Arc<Shell>, recovered: Option<Recovered>) -> Result<(), Error> {
        let pristine = recovered
            .as_ref()
            .is_none_or(|recovered| recovered.log.last().is_none());
        let (cluster, settled) = self
            .membership
            .find_or_bootstrap(&self.endpoint, pristine)
            .await?;
        let recovered = match recovered {
            Some(recovered) => recovered,
            None => self.recover(cluster).await?,
        };
        self.endpoint.assign(cluster)?;
        let last = recovered.log.last().map_or(0, |last| last.index);
        relocation::check_up_to_date(&self.options, self.raft_id, &self.endpoint, last).await?;
        let inner = self.assemble(cluster, recovered).await?;
        if let BootstrapAction::Initialize(members) = settled {
            tracing::info!(%cluster, members = members.len(), "starting a new cluster");
            let initialised = inner.cluster.raft.initialize(members).await;
            initialised.map_err(|error| Error::Raft(error.to_string()))?;
        } else if !self.options.join.is_empty() {
            let endpoint = self.endpoint.clone();
            tokio::spawn(Arc::clone(&self.membership).verify_join_targets(endpoint));
        }
        tokio::spawn(maintain_membership(Arc::clone(&inner.cluster)));
        if shell.inner.set(inner).is_err() {
            unreachable!("a node is assembled once");
        }
        Ok(())
    }

    /// Retries recovery while the disk is full. This is safe, because it is equivalent to
    /// restarting the process.
    async fn recover_when_space_available(&self, cluster: ClusterId) -> Result<Recovered, Error> {
        loop {
            self.disk_space.wait_to_start().await;
            match self.recover(cluster).await {
                Err(error) if error.is_disk_full() => {}
                recovered => {
                    self.disk_space.set_blocked(BlockedOperation::Start, None);
                    return recovered;
                }
            }
        }
    }

    async fn recover(&self, cluster: ClusterId) -> Result<Recovered, Error> {
        self.disk_space.check_start()?;
        let (mut options, raft_id) = (self.options.clone(), self.raft_id);
        // Manual cluster recovery has already been performed.
        options.recovery = None;
        blocking(move || recover(&options, cluster, raft_id)).await
    }
}

/// Raft and QUIC. A third thread would mostly be woken to find no work, at each commit.
const RAFT_THREADS: usize = 2;
/// Tasks stop at their next await. Only file I/O can take longer, and is not awaited beyond this.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
