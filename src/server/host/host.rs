//! Starts and stops a host, and opens and closes its databases.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

use crate::config::HostConfig;
use crate::databases::Databases;
use crate::disk_watch::DiskWatch;
use crate::listen::listen;
use crate::recovery::refounding;
use crate::registry::{Registry, open_or_rebuild};
use crate::sizing::HostBudgets;
use wallaby_pages::{SpillOptions, Tenant};
use wallaby_replica::host_heartbeats::HostHeartbeats;
use wallaby_replica::{Database, PreparedDirectory, Resources};
use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::host::HostHealth;
use wallaby_runtime::health::report::ClusterHealth;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_sql::{ReaderThreads, STACK_BYTES};
use wallaby_transport::BoxFuture;
use wallaby_transport::GroupId;

/// A running node. Clones refer to the same node.
///
/// Call [`Self::close`] before dropping the last one. Otherwise the next start recovers as after a
/// crash.
#[derive(Clone)]
pub struct Host {
    config: Arc<HostConfig>,
    resources: Resources,
    registry: Arc<Registry>,
    default: Database,
    databases: Arc<Databases>,
    /// Runs Raft and QUIC, isolated from the load of HTTP clients.
    runtime: Handle,
    threads: Arc<Mutex<Option<Threads>>>,
}

/// The host's own threads. Dropping this value stops them, and blocks until they have ended.
struct Threads {
    runtime: Runtime,
    /// Runs all but a few named replicas, so that no heartbeat queues behind their work.
    bulk: Runtime,
    _disk_watch: DiskWatch,
}

impl Host {
    /// Starts the node and opens its default database. If the node must first find a cluster, the
    /// search continues in the background, and requests fail with `NotReady` until it succeeds.
    ///
    /// # Errors
    ///
    /// [`Error`] describes the problem with the configuration or the directory, and the remedy.
    pub fn open(mut config: HostConfig) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            wallaby_replica::take_data_dir(&config.node, &config.database)?;
            wallaby_replica::record_auth(&config.database, config.credential_store.is_some())?;
            configure_sqlite(&config)?;
            refounding::resume(&mut config).await?;
            let is_ordered = refounding::is_ordered(&config);
            match Self::start_or_rebuild(config.clone()).await {
                // No operator has to remove a file before the node starts again.
                Err(error @ Error::Configuration(_)) if is_ordered => {
                    tracing::error!(%error, "cancelling the recovery");
                    refounding::cancel(&config.database.data_dir)?;
                    config.database.recovery = None;
                    Self::start_or_rebuild(config).await
                }
                started => started,
            }
        })
    }

    async fn start_or_rebuild(config: HostConfig) -> Result<Self, Error> {
        let config = Arc::new(config);
        // A rebuilt node has a new id, so it needs a new endpoint too.
        open_or_rebuild(&config.node, &config.database, || Self::start(&config)).await
    }

    async fn start(config: &Arc<HostConfig>) -> Result<Self, Error> {
        let registry = Arc::<Registry>::default();
        let health = Arc::<HostHealth>::default();
        let threads = Threads::start(config, &registry, &health)?;
        let runtime = threads.runtime.handle().clone();
        let bulk = threads.bulk.handle().clone();
        let opening = open_default(Arc::clone(config), Arc::clone(&registry), health, bulk);
        match runtime
            .spawn(opening)
            .await
            .unwrap_or_else(|error| Err(stopped(&error)))
        {
            Ok((resources, default, databases)) => Ok(Self {
                databases: Arc::new(databases),
                config: Arc::clone(config),
                resources,
                registry,
                default,
                runtime,
                threads: Arc::new(Mutex::new(Some(threads))),
            }),
            Err(error) => {
                // The runtime's tasks hold the socket, whose port the next attempt to start needs.
                blocking(|| threads.stop(TASK_SHUTDOWN_TIMEOUT)).await;
                Err(error)
            }
        }
    }

    /// The configuration that the host was opened with.
    #[must_use]
    pub fn config(&self) -> &HostConfig {
        &self.config
    }

    /// The users, which all databases share.
    #[must_use]
    pub fn users(&self) -> &Arc<Authorizer> {
        &self.resources.authorizer
    }

    /// When the certificates for connections between nodes are valid.
    #[must_use]
    pub fn certificates(&self) -> Vec<wallaby_tls::pem::Validity> {
        self.resources.endpoint.certificates()
    }

    /// Whether the files of those certificates have changed, and could not be loaded.
    #[must_use]
    pub fn has_invalid_certificate_files(&self) -> bool {
        self.resources.endpoint.has_invalid_certificate_files()
    }

    /// The default database. Every node has it, and its Raft group defines the cluster.
    #[must_use]
    pub const fn database(&self) -> &Database {
        &self.default
    }

    /// Asks all nodes, and judges the promises for every database. Wakes none, and waits about a
    /// second for a node that has just stopped responding.
    pub fn health(&self) -> BoxFuture<'_, Arc<ClusterHealth>> {
        Box::pin(self.databases.health())
    }

    /// The named databases.
    #[must_use]
    pub fn databases(&self) -> &Databases {
        &self.databases
    }

    /// Opens a replica of a database that is not in the catalog. Tests use this method to run a
    /// second replica on a log with injected faults, and to close it at any moment. In an empty
    /// directory, the replica joins the Raft group on the nodes in [`DatabaseConfig::join`]. If
    /// that list is empty, the replica starts the group, which only one node may ever do for an
    /// `id`.
    ///
    /// # Errors
    ///
    /// As for [`Self::open`], or the database is open already.
    pub fn open_database(
        &self,
        id: GroupId,
        config: DatabaseConfig,
    ) -> BoxFuture<'static, Result<Database, Error>> {
        let registry = Arc::clone(&self.registry);
        let mut resources = self.resources.clone();
        resources.statistics = Arc::default();
        resources.tenant = Tenant::default();
        let node = self.config.node.clone();
        let opening = self
            .runtime
            .spawn(async move { registry.open(id, &node, &config, &resources).await });
        Box::pin(async { opening.await.unwrap_or_else(|error| Err(stopped(&error))) })
    }

    /// Closes the replica of a database from [`Self::open_database`], and waits until none of its
    /// threads, tasks and files is left. A hung disk delays only this call.
    ///
    /// # Errors
    ///
    /// The database is not open, is the default one, or the host has been closed.
    pub fn close_database(&self, id: GroupId) -> BoxFuture<'static, Result<(), Error>> {
        let registry = Arc::clone(&self.registry);
        let closing = self.runtime.spawn(async move { registry.close(id).await });
        Box::pin(async { closing.await.unwrap_or_else(|error| Err(stopped(&error))) })
    }

    /// Waits until the default database has failed for good. The process should then exit with its
    /// [`Database::failure`], so that its supervisor notices and the other databases fail over.
    pub async fn wait_failed(&self) {
        drop(self.default.failure().wait_for(Option::is_some).await);
    }

    /// Waits until a recovery needs the process to close the host, and to start anew.
    pub async fn wait_restart(&self) {
        self.resources.health.wait_restart().await;
    }

    /// Whether [`Self::wait_restart`] has returned.
    #[must_use]
    pub fn is_restarting(&self) -> bool {
        self.resources.health.is_restarting()
    }

    /// Extends the panic hook of the process, so that a panic on any thread shows in the node's
    /// health. A program that runs one node should call this once.
    pub fn watch_panics(&self) {
        let health = Arc::clone(&self.resources.health);
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // The message may contain data, so only the log gets it.
            let thread = std::thread::current();
            let name = thread.name().unwrap_or("unnamed");
            let at = panic.location().map(|at| format!(" at {at}"));
            let at = at.unwrap_or_default();
            health.record_panic(format!("the thread \"{name}\" has panicked{at}"));
            previous(panic);
        }));
    }

    /// Shuts the node down: transfers leadership if configured, checkpoints, and closes all files.
    /// Waits at most a few seconds for other nodes.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        self.close_by(Instant::now() + CLOSE_TIMEOUT)
    }

    /// Moves this node's replicas to other nodes. Returns whether the node can now leave the
    /// cluster without harm to a named database.
    async fn drain_self(&self, limit: Duration) -> bool {
        let name = self.default.monitor().status().name;
        let drained = tokio::time::timeout(limit, self.databases.admin().drain(&name, limit)).await;
        let is_drained = matches!(drained, Ok(Ok(())));
        if !is_drained {
            tracing::warn!("staying a member, for its replicas; use `wallaby members remove`");
        }
        is_drained
    }

    /// Like [`Self::close`], with an explicit deadline. Only disk I/O may take longer.
    pub fn close_by(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let half = || deadline.saturating_duration_since(Instant::now()) / 2;
            let leaves = self.config.database.leaves_on_close
                && !self.is_restarting()
                && self.drain_self(half()).await;
            self.databases.close(Instant::now() + half()).await;
            // The other databases need the endpoint, which closes with the default one.
            let default = self.registry.slot(GroupId::DEFAULT);
            let mut others = self.registry.seal();
            others.retain(|slot| {
                default
                    .as_ref()
                    .is_none_or(|default| !Arc::ptr_eq(slot, default))
            });
            join_all(others.iter().map(|slot| slot.close(deadline))).await;
            self.databases.stop_heartbeats().await;
            if leaves {
                self.default.admin().leave(deadline).await;
            }
            if let Some(default) = default {
                default.close(deadline).await;
            }
            let threads = self.threads.lock().take();
            let readers = self.resources.readers.clone();
            if let Some(threads) = threads {
                // Running tasks hold the socket, and reopening the node needs its port. Tasks stop
                // at their next await; only file I/O can take longer.
                let left = deadline.saturating_duration_since(Instant::now());
                blocking(move || {
                    threads.stop(left);
                    readers.close();
                })
                .await;
            }
        })
    }
}

impl Threads {
    fn start(
        config: &HostConfig,
        registry: &Arc<Registry>,
        health: &Arc<HostHealth>,
    ) -> Result<Self, Error> {
        let build = |name, workers| {
            let attaching = Arc::clone(health);
            tokio::runtime::Builder::new_multi_thread()
                .on_thread_start(move || attaching.attach_thread())
                .worker_threads(workers)
                .thread_name(name)
                .thread_keep_alive(SPARE_THREAD_LIFETIME)
                .thread_stack_size(STACK_BYTES)
                .enable_all()
                .build()
                .map_err(Error::io("start a Raft runtime"))
        };
        let runtime = build("raft", config.raft_threads)?;
        // Dropping a runtime would block this async worker.
        let bulk = match build("raft bulk", config.bulk_threads) {
            Ok(bulk) => bulk,
            Err(error) => {
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let runtimes = [
            Handle::current(),
            runtime.handle().clone(),
            bulk.handle().clone(),
        ];
        match DiskWatch::start(Arc::clone(registry), Arc::clone(health), runtimes) {
            Ok(_disk_watch) => Ok(Self {
                runtime,
                bulk,
                _disk_watch,
            }),
            Err(error) => {
                runtime.shutdown_background();
                bulk.shutdown_background();
                Err(Error::io("start the disk watch thread")(error))
            }
        }
    }

    fn stop(self, timeout: Duration) {
        let started = Instant::now();
        self.bulk.shutdown_timeout(timeout);
        self.runtime
            .shutdown_timeout(timeout.saturating_sub(started.elapsed()));
    }
}

/// Applies the settings that SQLite has once per process. The data directory must exist.
fn configure_sqlite(config: &HostConfig) -> Result<(), Error> {
    wallaby_pages::assert_version()?;
    wallaby_pages::limit_heap(config.heap_bytes_max);
    wallaby_sql::set_temp_directory(&config.database.data_dir);
    let spill = SpillOptions {
        dir: config.database.data_dir.clone(),
        memory_bytes_max: config.memory.spill_bytes(),
        disk_bytes_max: config.spill_bytes_max,
        disk_reserve_bytes: wallaby_replica::disk_reserve_bytes(&config.database),
    };
    spill.install();
    Ok(())
}

/// Creates the resources that all databases share, and opens the default database. This function
/// runs on the Raft runtime, so that the tasks that it spawns run there too.
async fn open_default(
    config: Arc<HostConfig>,
    registry: Arc<Registry>,
    health: Arc<HostHealth>,
    bulk: Handle,
) -> Result<(Resources, Database, Databases), Error> {
    let id = GroupId::DEFAULT;
    let prepared =
        PreparedDirectory::prepare(id, config.node.clone(), config.database.clone()).await?;
    // The default slot holds the audit log, so a strong reference from the log would be a cycle.
    let listed = Arc::downgrade(&registry);
    let applied_index = move || {
        let slot = listed.upgrade().and_then(|registry| registry.slot(id));
        slot.map_or(0, |slot| slot.applied_index())
    };
    let store = config.credential_store.clone();
    let certificates = config.node_certificates.as_ref();
    let users = Authorizer {
        trusts_peers: config.cluster_key.is_some()
            || certificates.is_some_and(|certificates| certificates.verify_client),
        ..Authorizer::new(store, config.memory, applied_index)
    };
    let attaching = Arc::clone(&health);
    let readers = ReaderThreads::start(config.readers, move || attaching.attach_thread());
    let budgets = HostBudgets::new(&config);
    let process = getrandom::u32().map_err(std::io::Error::other);
    let process = process.map_err(Error::io("generate a random number"))?;
    let mut resources = Resources {
        on_open: wallaby_replica::Slot::start_cluster_tasks,
        endpoint: listen(&config, &prepared)?,
        heartbeats: HostHeartbeats::default(),
        authorizer: Arc::new(users),
        readers: readers.map_err(Error::io("start the reader threads"))?,
        budgets: budgets.default,
        tenant: Tenant::default(),
        counters: Arc::default(),
        statistics: Arc::default(),
        traced: Arc::default(),
        next_epoch: Arc::new(AtomicU64::new(u64::from(process) << 32)),
        health,
    };
    let default = registry.fill(id, prepared, &resources).await?;
    resources.budgets = budgets.named;
    let databases = Databases::start(&config, &resources, &registry, &default, bulk).await;
    Ok((resources, default, databases))
}

fn stopped(error: &tokio::task::JoinError) -> Error {
    Error::Raft(error.to_string())
}

/// How long an idle thread of the blocking pool lives. The pool uses its threads in turn, so even
/// light periodic work keeps many alive. With Tokio's default, dozens of threads would keep their
/// memory after the databases have gone to sleep.
const SPARE_THREAD_LIFETIME: Duration = Duration::from_millis(1500);
/// How long a failed start waits for its tasks. Only a task that is in file I/O needs any time.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a closing host waits for other nodes. A reachable quorum replies in milliseconds, and a
/// leadership transfer takes one round of votes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
