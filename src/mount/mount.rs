//! Starts and stops the engine's thread and the FUSE session.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, thread};

use fuser::{Config, MountOption, Session, SessionACL, SessionUnmounter};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};

use crate::cache::Cache;
use crate::config::{DATABASE, MountConfig};
use crate::copy::LocalCopy;
use crate::engine::{Engine, STOP_TIMEOUT};
use crate::error::MountError;
use crate::files::{Event, Files};
use crate::filesystem::DatabaseDirectory;
use crate::lease::{Lease, LeaseClaim};
use crate::mount_point::{MountPoint, SUBTYPE};
use crate::search::Nodes;
use mount_protocol::{HEARTBEAT_INTERVAL, MountId};

/// A mounted database.
pub(crate) struct Mount {
    events: UnboundedSender<Event>,
    lease: watch::Receiver<Option<Lease>>,
    /// The result of the engine, until it has been taken.
    ended: oneshot::Receiver<Result<(), MountError>>,
    mounted: Mounted,
}

/// Unmounts when it is dropped, even if programs have the files open.
struct Mounted {
    unmounter: SessionUnmounter,
    path: PathBuf,
    files: Arc<Files>,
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
    /// Waits for a leader, updates the copy, and mounts it. Dropping the future stops that.
    pub(crate) async fn start(config: MountConfig) -> Result<Self, MountError> {
        let ((events, inbox), (usable, lease)) = (unbounded_channel(), watch::channel(None));
        let ((ready, mounted), (end, ended)) = (oneshot::channel(), oneshot::channel());
        let claim = config.wants_lease.then(|| LeaseClaim::new(usable));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(MountError::io("start a runtime"))?;
        let channel = (events.clone(), inbox);
        spawn("engine", move || {
            drop(end.send(runtime.block_on(serve(&config, channel, claim, ready))));
        })?;
        match mounted.await {
            Ok(mounted) => Ok(Self {
                events,
                lease,
                ended,
                mounted,
            }),
            Err(_) => Err(failure(ended.await.ok())),
        }
    }

    /// The lease, once the copy has caught up. It does not change when it merely expires.
    pub(crate) fn lease(&self) -> watch::Receiver<Option<Lease>> {
        self.lease.clone()
    }

    /// Completes, once, when the mount has failed.
    pub(crate) async fn failed(&mut self) -> MountError {
        if self.ended.is_terminated() {
            return std::future::pending().await;
        }
        tokio::select! {
            ended = &mut self.ended => failure(ended.ok()),
            never = watch_engine(&self.mounted.files) => match never {},
        }
    }

    /// Releases the lease, and unmounts. An engine whose disk hangs is left behind.
    pub(crate) async fn stop(self) {
        if self.events.send(Event::Stop).is_ok() && !self.ended.is_terminated() {
            drop(tokio::time::timeout(STOP_TIMEOUT * 2, self.ended).await);
        }
    }
}

/// Reports an engine that waits for a hung disk, and so cannot report anything itself.
async fn watch_engine(files: &Files) -> Infallible {
    let (mut last, mut missed) = (0, 0_u64);
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let count = files.heartbeats.load(Ordering::Relaxed);
        (last, missed) = (count, if count == last { missed + 1 } else { 0 });
        if missed == MISSED_HEARTBEATS_MAX {
            tracing::warn!("reads may return old data: the disk of -cache does not respond");
        }
    }
}

fn failure(result: Option<Result<(), MountError>>) -> MountError {
    result.and_then(Result::err).unwrap_or(MountError::Panicked)
}

async fn serve(
    config: &MountConfig,
    (events, inbox): (UnboundedSender<Event>, UnboundedReceiver<Event>),
    lease: Option<LeaseClaim>,
    mut ready: oneshot::Sender<Mounted>,
) -> Result<(), MountError> {
    let (nodes, point) = (Nodes::new(config)?, MountPoint::claim(config)?);
    let id = getrandom::u64().map_err(|error| io::Error::other(error.to_string()));
    let id = MountId(id.map_err(MountError::io("generate an ID"))?);
    let name = config.name.clone().unwrap_or_else(|| {
        let system = rustix::system::uname();
        format!(
            "{}:{}",
            system.nodename().to_string_lossy(),
            point.path.display()
        )
    });
    let copying = async {
        let found = nodes.find_leader(false).await?;
        tracing::info!(cache = %point.cache.display(), "updating the local copy");
        let unusable = MountError::io(format!("use {} as -cache", point.cache.display()));
        let cache = Cache::open(&point.cache, found.cluster, found.page_size).map_err(unusable)?;
        let mut engine = Engine::new((id, name), found, LocalCopy::new(cache), inbox, lease);
        engine.run_until(LocalCopy::exists).await.map(|()| engine)
    };
    let mut engine = tokio::select! {
        engine = copying => engine?,
        () = ready.closed() => return Ok(()),
    };
    drop(ready.send(mount(config, &point, &mut engine.copy, events)?));
    engine.run_until(|_| false).await
}

fn mount(
    config: &MountConfig,
    point: &MountPoint,
    copy: &mut LocalCopy,
    events: UnboundedSender<Event>,
) -> Result<Mounted, MountError> {
    let directory = DatabaseDirectory {
        files: Arc::clone(&copy.files),
        events: events.clone(),
        access: point.access,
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
    if config.allows_others {
        options.acl = SessionACL::All;
        options.mount_options.push(MountOption::DefaultPermissions);
    }
    let session = Session::new(directory, &point.path, &options);
    let mut session = session.map_err(|error| MountError::Mount(point.path.clone(), error))?;
    copy.kernel = Some(session.notifier());
    let mounted = Mounted {
        unmounter: session.unmount_callable(),
        path: point.path.clone(),
        files: Arc::clone(&copy.files),
    };
    spawn("fuse", move || {
        if let Err(error) = session.run() {
            tracing::error!(%error, "the FUSE session has failed");
        }
        drop(events.send(Event::Unmounted));
    })?;
    tracing::info!("mounted {}/{DATABASE}.db", point.path.display());
    Ok(mounted)
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), MountError> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(work);
    spawned.map(drop).map_err(MountError::io("start a thread"))
}

/// One can wait for the disk while the other serves locks.
const FUSE_THREADS: usize = 2;
const MISSED_HEARTBEATS_MAX: u64 = 6;
