//! Starts and stops the engines' threads and the FUSE session.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, thread};

use fuser::{Config, MountOption, Session, SessionACL, SessionUnmounter};
use futures_util::StreamExt as _;
use futures_util::future::{select_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::{oneshot, watch};

use crate::cache::Cache;
use crate::config::{DEFAULT_DATABASE, MountConfig};
use crate::copy::LocalCopy;
use crate::engine::{Engine, STOP_TIMEOUT};
use crate::error::MountError;
use crate::files::{Event, Files};
use crate::filesystem::{DatabaseDirectory, MountedDatabase};
use crate::lease::{LeaseClaim, LeasePart};
use crate::mount_point::{MountPoint, SUBTYPE};
use crate::search::Nodes;
use crate::warnings::Warnings;
use mount_protocol::{HEARTBEAT_INTERVAL, MountId};

/// A mounted directory.
pub(crate) struct Mount {
    databases: Vec<MountedDatabase>,
    pub(crate) leases: watch::Receiver<Vec<LeasePart>>,
    /// Yields the result of each database's engine when its thread ends.
    ended: FuturesUnordered<Ended>,
    _mounted: Mounted,
}

type Ended = oneshot::Receiver<Result<(), MountError>>;

/// The identity and the configuration that the engines of all databases share.
struct MountSetup {
    id: MountId,
    name: String,
    nodes: Nodes,
    point: MountPoint,
    leases: watch::Sender<Vec<LeasePart>>,
    config: MountConfig,
}

/// A guard that unmounts the directory when it is dropped, even if programs have the files open.
struct Mounted {
    unmounter: SessionUnmounter,
    path: PathBuf,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if self.unmounter.unmount().is_err()
            && let Err(error) = platform::detach_mount(&self.path)
        {
            tracing::warn!(%error, "{}", MountError::Stale(self.path.clone()));
        }
    }
}

impl Mount {
    /// Waits for the leaders, updates the copies, and mounts them. If that fails or is cancelled,
    /// the engines end with the process.
    pub(crate) async fn start(config: MountConfig) -> Result<Self, MountError> {
        // The setup runs on another thread, because it blocks if the mount point belongs to a
        // frozen mount, and this thread must still handle signals.
        let setup = tokio::task::spawn_blocking(|| MountSetup::new(config)).await;
        let setup = Arc::new(setup.map_err(|_| MountError::Panicked)??);
        let mut copies = Vec::new();
        let mut ended = FuturesUnordered::new();
        for (position, name) in setup.config.databases.iter().cloned().enumerate() {
            let (ready, copy) = oneshot::channel();
            ended.push(spawn_engine(Arc::clone(&setup), position, name, ready)?);
            copies.push(copy);
        }
        let databases = tokio::select! {
            biased;
            error = first_failure(&mut ended) => return Err(error),
            Ok(databases) = try_join_all(copies) => databases,
        };
        Ok(Self {
            _mounted: mount(&setup.point, &databases)?,
            leases: setup.leases.subscribe(),
            databases,
            ended,
        })
    }

    /// Completes when the engine of any database has failed.
    pub(crate) async fn failed(&mut self) -> MountError {
        let watches = self
            .databases
            .iter()
            .map(|database| Box::pin(watch_engine(&database.files)));
        tokio::select! {
            error = first_failure(&mut self.ended) => error,
            (never, ..) = select_all(watches) => match never {},
        }
    }

    /// Releases the leases, and unmounts. An engine whose disk hangs is left behind.
    pub(crate) async fn stop(self) {
        for database in &self.databases {
            database.send(Event::Stop);
        }
        let _ = tokio::time::timeout(STOP_TIMEOUT * 2, self.ended.count()).await;
    }
}

impl MountSetup {
    fn new(config: MountConfig) -> Result<Self, MountError> {
        let nodes = Nodes::new(&config)?;
        let point = MountPoint::claim(&config)?;
        let id = getrandom::u64().map_err(|error| io::Error::other(error.to_string()));
        let id = MountId(id.map_err(MountError::io("generate an ID"))?);
        let name = config.name.clone().unwrap_or_else(|| {
            let system = rustix::system::uname();
            let host = system.nodename().to_string_lossy();
            format!("{host}:{}", point.path.display())
        });
        let leases = watch::Sender::new(vec![LeasePart::default(); config.databases.len()]);
        Ok(Self {
            id,
            name,
            nodes,
            point,
            leases,
            config,
        })
    }
}

/// Logs a warning when an engine's heartbeats stop. The engine is then waiting for a hung disk, and
/// cannot report that itself.
async fn watch_engine(files: &Files) -> Infallible {
    let mut last = 0;
    let mut missed = 0_u64;
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let count = files.heartbeats.load(Ordering::Relaxed);
        (last, missed) = (count, if count == last { missed + 1 } else { 0 });
        if missed == MISSED_HEARTBEATS_MAX {
            let message = "reads may return old data: the disk of -cache does not respond";
            files.warnings.warn(None, message);
        }
    }
}

async fn first_failure(ended: &mut FuturesUnordered<Ended>) -> MountError {
    match ended.next().await {
        Some(Ok(Err(error))) => error,
        _ => MountError::Panicked,
    }
}

/// Starts the engine thread of one database. The log lines and the error of a named database
/// include its name.
fn spawn_engine(
    setup: Arc<MountSetup>,
    position: usize,
    name: String,
    ready: oneshot::Sender<MountedDatabase>,
) -> Result<Ended, MountError> {
    let (end, ended) = oneshot::channel();
    spawn("engine", move || {
        let is_named = name != DEFAULT_DATABASE;
        let _span = is_named.then(|| tracing::error_span!("database", name).entered());
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = match builder.enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(end.send(Err(MountError::io("start a runtime")(error)))),
        };
        let result = runtime.block_on(serve(&setup, position, &name, ready));
        drop(end.send(result.map_err(|error| {
            if is_named {
                MountError::Database(name, error.into())
            } else {
                error
            }
        })));
    })?;
    Ok(ended)
}

async fn serve(
    setup: &MountSetup,
    position: usize,
    name: &str,
    ready: oneshot::Sender<MountedDatabase>,
) -> Result<(), MountError> {
    let point = &setup.point;
    let (events, inbox) = unbounded_channel();
    let found = setup.nodes.for_database(name).find_leader(false).await?;
    tracing::info!(cache = %point.cache.display(), "updating the local copy");
    let unusable = MountError::io(format!("use {} as -cache", point.cache.display()));
    let cache = Cache::open(&point.cache.join(name), found.cluster, found.page_size);
    let copy = LocalCopy::new(cache.map_err(unusable)?, position);
    let claim = || LeaseClaim::new(setup.leases.clone(), position);
    let lease = setup.config.wants_lease.then(claim);
    let mut engine = Engine::new((setup.id, setup.name.clone()), found, copy, inbox, lease);
    engine.run_until(LocalCopy::exists).await?;
    drop(ready.send(MountedDatabase {
        name: name.to_owned(),
        files: Arc::clone(&engine.copy.files),
        events,
        access: point.access,
    }));
    engine.run_until(|_| false).await
}

fn mount(point: &MountPoint, databases: &[MountedDatabase]) -> Result<Mounted, MountError> {
    let directory = DatabaseDirectory {
        databases: databases.to_vec(),
        warnings: Warnings::in_current_span(),
        handles: AtomicU64::new(0),
    };
    let mut options = Config::default();
    options.n_threads = Some(FUSE_THREADS);
    options.mount_options = vec![
        MountOption::FSName(SUBTYPE.to_owned()),
        // fuser passes its own `Subtype` only to fusermount3, which root does not use.
        MountOption::CUSTOM(format!("subtype={SUBTYPE}")),
        MountOption::NoAtime,
    ];
    if point.access.allows_others {
        options.acl = SessionACL::All;
        options.mount_options.push(MountOption::DefaultPermissions);
    }
    let session = Session::new(directory, &point.path, &options);
    let mut session = session.map_err(|error| MountError::Mount(point.path.clone(), error))?;
    for database in databases {
        database.files.kernel.get_or_init(|| session.notifier());
        database.send(Event::Mounted);
        tracing::info!("mounted {}/{}.db", point.path.display(), database.name);
    }
    let mounted = Mounted {
        unmounter: session.unmount_callable(),
        path: point.path.clone(),
    };
    let events = databases[0].events.clone();
    spawn("fuse", move || {
        if let Err(error) = session.run() {
            tracing::error!(%error, "the FUSE session has failed");
        }
        drop(events.send(Event::Unmounted));
    })?;
    Ok(mounted)
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), MountError> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(work);
    spawned.map(drop).map_err(MountError::io("start a thread"))
}

/// The FUSE session has two threads, so that one can serve locks while the other waits for the
/// disk.
const FUSE_THREADS: usize = 2;
const MISSED_HEARTBEATS_MAX: u64 = 6;
