//! Node startup: takes the data directory, finds the cluster, runs recovery, and starts Raft.
//!
//! Each step is built from the values of the earlier ones: a claimed directory, an endpoint,
//! recovered files, and a replica. Clients and peers learn of the replica last, through its slot.

mod assemble;
mod supervisor;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::backup::BACKUPS_MAX;
use super::handler::{PeerHandler, Peers};
use super::node::{Host, Node};
use super::slot::{Slot, SlotState};
use crate::api::audit::AuditLog;
use crate::api::authorizer::Authorizer;
use crate::api::blocking::blocking;
use crate::api::error::Error;
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use crate::api::tasks::Tasks;
use crate::cluster::join::maintain_membership;
use crate::cluster::join_auth::JoinAuthorizer;
use crate::cluster::listen::listen;
use crate::cluster::membership::{BootstrapAction, Membership};
use crate::cluster::recover_cluster::recover_from_peers_file;
use crate::cluster::relocation;
use crate::cluster::search::ClusterSearch;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::replica::Replica;
use crate::store::data_dir::take_data_dir;
use crate::store::disk_space::{BlockedOperation, DiskSpace};
use crate::store::disk_watch::DiskWatch;
use crate::store::identity::Identity;
use crate::store::rebuild;
use crate::store::recovery::{Recovered, recover};
use assemble::Assembly;
use pages::{SpillOptions, assert_version};
use raft::log::Files;
use sql::{STACK_BYTES, set_temp_directory};
use transport::BoxFuture;
use wal::ClusterId;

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
            let host = runtime.spawn(start(options, health)).await;
            let host = host.map_err(|error| Error::Raft(error.to_string()))??;
            Ok::<_, Error>((host, disk_watch))
        };
        let started = started.await;
        match started {
            Ok((host, disk_watch)) => {
                let runtime = Arc::new(Mutex::new(Some((runtime, disk_watch))));
                Ok(Self { host, runtime })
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
async fn start(options: NodeOptions, health: Arc<Health>) -> Result<Arc<Host>, Error> {
    let name = options.name.as_deref();
    let identity =
        Identity::load_or_create(&options.data_dir, name, options.advertised_raft_addr())?;
    let identity = recover_from_peers_file(&options, identity).await?;
    let member = identity.member(&options);
    let endpoint = listen(&options, &identity)?;
    relocation::check_original_stopped(&options, identity.raft_id, &endpoint).await?;
    let assigned = identity.cluster;
    let search = ClusterSearch::of(&options);
    let (slot, counters) = (Arc::default(), Arc::default());
    let snapshots = SnapshotReceiver::new(options.data_dir.clone(), Arc::clone(&counters));
    let host = Arc::new(Host {
        authorizer: Arc::new(Authorizer::new(&options, audit_log(&slot))),
        membership: Membership::new(options.data_dir.clone(), identity, member, search),
        disk_space: Arc::new(DiskSpace::new(&options)),
        active_requests: Arc::default(),
        snapshots: Arc::new(snapshots),
        tasks: Tasks::new(&health),
        awaits_restore: Arc::new(options.awaits_restore.into()),
        backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
        archive: options.is_archived.then(Arc::default),
        options,
        health,
        counters,
        endpoint,
        slot,
    });
    host.endpoint.serve(Arc::new(PeerHandler(Arc::new(Peers {
        gate: JoinAuthorizer::new(Arc::clone(&host.authorizer)),
        membership: Arc::clone(&host.membership),
        counters: Arc::clone(&host.counters),
        snapshots: Arc::clone(&host.snapshots),
        slot: Arc::clone(&host.slot),
    }))));
    launch(&host, assigned).await?;
    Ok(host)
}

/// Creates the audit log, whose events have the applied index of the replica in `slot`.
fn audit_log(slot: &Arc<Slot>) -> AuditLog {
    // The replica writes to the audit log, and must not keep itself alive through it.
    let slot = Arc::downgrade(slot);
    AuditLog::new(move || {
        let replica = slot.upgrade().and_then(|slot| slot.get());
        replica.map_or(0, |replica| {
            replica.cluster.applied_state.positions().index()
        })
    })
}

/// Opens the replica now, or in the background if the node must wait for a cluster or for disk
/// space.
async fn launch(host: &Arc<Host>, assigned: Option<ClusterId>) -> Result<(), Error> {
    let recovered = match assigned {
        Some(cluster) => Some(recover_files(host, cluster, None).await),
        None => None,
    };
    let waits = matches!(&recovered, Some(Err(error)) if error.is_disk_full());
    let me = &host.membership.member.raft_addr;
    if !waits && (host.membership.search.is_alone(me) || assigned.is_some()) {
        let opened = async { open_replica(host, recovered.transpose()?).await }.await;
        if opened.is_err() {
            // Another attempt may follow, and needs the port.
            host.endpoint.close().await;
        }
        let supervise = supervisor::run(Arc::clone(host), opened?);
        host.tasks.spawn("supervise", supervise);
        return Ok(());
    }
    let (tasks, host) = (&host.tasks, Arc::clone(host));
    tasks.spawn("open", async move {
        let opening = async {
            let recovered = match assigned {
                Some(cluster) => Some(recover_when_space_available(&host, cluster, None).await?),
                None => None,
            };
            open_replica(&host, recovered).await
        };
        match opening.await {
            Ok(opened) => supervisor::run(host, opened).await,
            Err(error) => host.health.fail(error.to_string()),
        }
    });
    Ok(())
}

/// A replica that has entered its slot.
struct Opened {
    replica: Arc<Replica>,
    /// Kept for the next opening, so that no other process can take the directory in between.
    log_files: Arc<dyn Files>,
}

/// Finds the cluster, runs recovery if it has not run yet, starts Raft, and fills the slot.
async fn open_replica(host: &Host, recovered: Option<Recovered>) -> Result<Opened, Error> {
    let (options, endpoint, membership) = (&host.options, &host.endpoint, &host.membership);
    let pristine = recovered.as_ref().is_none_or(|it| it.log.last().is_none());
    let (id, settled) = membership.find_or_bootstrap(endpoint, pristine).await?;
    let recovered = match recovered {
        Some(recovered) => recovered,
        None => recover_files(host, id, None).await?,
    };
    endpoint.assign(id)?;
    let last = recovered.log.last().map_or(0, |last| last.index);
    relocation::check_up_to_date(options, membership.raft_id(), endpoint, last).await?;
    let log_files = Arc::clone(&recovered.log_files);
    let replica = Assembly::new(host).assemble(id, recovered).await?;
    host.slot.set(SlotState::Open(Arc::clone(&replica)));
    let (tasks, cluster) = (&replica.cluster.tasks, Arc::clone(&replica.cluster));
    if let BootstrapAction::Initialize(members) = settled {
        tracing::info!(cluster = %id, members = members.len(), "starting a new cluster");
        let initialised = cluster.raft.initialize(members).await;
        initialised.map_err(|error| Error::Raft(error.to_string()))?;
    } else if !options.join.is_empty() {
        tasks.spawn("verify -join", async move {
            let (endpoint, raft, health) = (&cluster.endpoint, &cluster.raft, &cluster.health);
            cluster
                .membership
                .verify_join_targets(endpoint, raft, health)
                .await;
        });
    }
    tasks.spawn("join", maintain_membership(Arc::clone(&replica.cluster)));
    Ok(Opened { replica, log_files })
}

/// Retries recovery while the disk is full. This is safe, because it is equivalent to restarting
/// the process.
async fn recover_when_space_available(
    host: &Host,
    cluster: ClusterId,
    log_files: Option<&Arc<dyn Files>>,
) -> Result<Recovered, Error> {
    loop {
        host.disk_space.wait_to_start().await;
        match recover_files(host, cluster, log_files).await {
            Err(error) if error.is_disk_full() => {}
            recovered => {
                host.disk_space.set_blocked(BlockedOperation::Start, None);
                return recovered;
            }
        }
    }
}

async fn recover_files(
    host: &Host,
    cluster: ClusterId,
    log_files: Option<&Arc<dyn Files>>,
) -> Result<Recovered, Error> {
    host.disk_space.check_start()?;
    let (mut options, raft_id) = (host.options.clone(), host.membership.raft_id());
    // Manual cluster recovery has already been performed.
    options.recovery = None;
    let reopened = log_files.cloned();
    blocking(move || recover(&options, cluster, raft_id, reopened)).await
}

/// Raft and QUIC. A third thread would mostly be woken to find no work, at each commit.
const RAFT_THREADS: usize = 2;
/// Tasks stop at their next await. Only file I/O can take longer, and is not awaited beyond this.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
