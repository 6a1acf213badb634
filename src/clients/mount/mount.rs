//! Starts and stops the engines' threads, adopts local files, and mounts the databases.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::config::{BoxError, DEFAULT_DATABASE, MountConfig};
use crate::engine::copy::LocalCopy;
use crate::engine::{Engine, STOP_TIMEOUT};
use crate::error::MountError;
use crate::files::Event;
use crate::files::cache::{Cache, MAIN_EXTENSION};
use crate::files::read_access::ReadAccess;
use crate::fuse::database::MountedDatabase;
use crate::fuse::sessions::{Sessions, spawn};
use crate::leader::connection::Purpose;
use crate::leader::link::{Identity, Link};
use crate::leader::search::Nodes;
use crate::path::binding::{Binding, rebind_command};
use crate::path::local_file::{Content, LocalFile};
use crate::path::mount_point::{Layout, MountPoint};
use crate::path::record::Record;
use crate::vitals::{HUNG, WriteRight};
use wallaby_mount_protocol::HEARTBEAT_INTERVAL;

/// The mounted databases.
pub(crate) struct Mount {
    setup: Arc<MountSetup>,
    databases: Vec<MountedDatabase>,
    /// For each database, the nodes that its first leader has named.
    nodes: Vec<Nodes>,
    /// Yields the result of each database's engine when its thread ends.
    ended: FuturesUnordered<Ended>,
    sessions: Sessions,
}

type Ended = oneshot::Receiver<Result<(), MountError>>;
type Ready = oneshot::Sender<(MountedDatabase, Nodes, Record)>;

/// The identity and the configuration that the engines of all databases share.
struct MountSetup {
    identity: Identity,
    nodes: Nodes,
    point: MountPoint,
    /// One for each database, in the order of their names.
    bindings: Vec<Binding>,
    config: MountConfig,
}

impl Mount {
    /// Waits for the leaders, updates the copies, and mounts them. If that fails or is cancelled,
    /// the engines end with the process.
    pub(crate) async fn start(config: MountConfig, nodes: Nodes) -> Result<Self, MountError> {
        // The setup blocks if the mount point belongs to a frozen mount.
        let setup = Arc::new(blocking(|| MountSetup::new(config, nodes)).await?);
        let mut copies = Vec::new();
        let mut ended = FuturesUnordered::new();
        for index in 0..setup.bindings.len() {
            let (ready, copy) = oneshot::channel();
            ended.push(spawn_engine(Arc::clone(&setup), index, ready)?);
            copies.push(copy);
        }
        let (databases, nodes, records): (Vec<_>, _, Vec<_>) = tokio::select! {
            biased;
            error = first_failure(&mut ended) => return Err(error),
            Ok(copies) = try_join_all(copies) => copies.into_iter().collect(),
        };
        let adoption = (Arc::clone(&setup), databases.clone());
        tokio::select! {
            error = first_failure(&mut ended) => return Err(error),
            adopted = blocking(move || adoption.0.adopt(&adoption.1, &records)) => adopted?,
        }
        Ok(Self {
            sessions: Sessions::mount(&setup.point.layout, &databases, &setup.config)?,
            setup,
            databases,
            nodes,
            ended,
        })
    }

    pub(crate) fn cache(&self) -> &Path {
        &self.setup.point.cache
    }

    /// Each database, with a control connection that opens when it is first polled.
    pub(crate) fn controls(&self) -> impl Iterator<Item = (MountedDatabase, Link)> {
        let link =
            |nodes: &Nodes| Link::new(self.setup.identity.clone(), nodes.clone(), Purpose::Control);
        self.databases
            .iter()
            .cloned()
            .zip(self.nodes.iter().map(link))
    }

    /// Completes when an engine has failed, or a file is no longer mounted.
    pub(crate) async fn failed(&mut self) -> MountError {
        tokio::select! {
            biased;
            error = self.sessions.failed() => error,
            error = first_failure(&mut self.ended) => error,
            never = watch_engines(&self.databases) => match never {},
        }
    }

    /// Lets open transactions end, and unmounts. An engine whose disk hangs is left behind.
    pub(crate) async fn stop(self) {
        for database in &self.databases {
            database.send(Event::Stop);
        }
        let _ = tokio::time::timeout(STOP_TIMEOUT * 2, self.ended.count()).await;
    }
}

impl MountSetup {
    fn new(config: MountConfig, nodes: Nodes) -> Result<Self, MountError> {
        let point = MountPoint::acquire(&config)?;
        let name = config.name.clone().unwrap_or_else(|| {
            let system = rustix::system::uname();
            let host = system.nodename().to_string_lossy();
            format!("{host}:{}", point.layout.path().display())
        });
        Ok(Self {
            identity: Identity::generate(name)?,
            nodes,
            bindings: Binding::read_all(&point.layout, &config)?,
            point,
            config,
        })
    }

    /// Moves the data of local files into the cluster, and binds the paths. Changes nothing if a
    /// database conflicts with its file, or lacks its data.
    fn adopt(&self, databases: &[MountedDatabase], records: &[Record]) -> Result<(), MountError> {
        let files = match &self.point.layout {
            Layout::InPlace(files) => &files[..],
            Layout::Directory(_) => &[],
        };
        let each = || self.bindings.iter().zip(databases).enumerate();
        let mut bytes = 0;
        for (index, (binding, database)) in each() {
            let content = files.get(index).map(LocalFile::examine).transpose()?;
            let adopted = files.get(index).filter(|_| content == Some(Content::Data));
            binding.check_tables(database, adopted.is_some(), &self.config)?;
            let Some(file) = adopted else { continue };
            if self.is_loaded(file, database) {
                continue;
            }
            if database.files.vitals.has_tables() {
                return Err(MountError::BothHaveData {
                    file: file.path().to_owned(),
                    database: database.name.clone(),
                });
            }
            bytes += file.bytes();
            let cache = &self.point.cache;
            wallaby_platform::check_free_space(cache, bytes).map_err(|error| {
                let reason = format!("in {}, {error}, or choose another --cache", cache.display());
                MountError::Adoption(file.path().to_owned(), reason.into())
            })?;
        }
        for (index, (binding, database)) in each() {
            let save = |has_loaded| binding.save(database, records[index].clone(), has_loaded);
            // The record precedes the placeholder, so that a killed adoption can always resume.
            let load = |file| self.load(file, database).and_then(|()| Ok(save(true)?));
            let replace = |file| LocalFile::replace(file, &*self.config.loader, || load(file));
            let has_loaded = files.get(index).map_or(Ok(false), replace)?;
            if !has_loaded {
                // A WAL may have turned out to have no tables.
                binding.check_tables(database, false, &self.config)?;
                save(false)?;
            }
            while has_loaded && !database.files.vitals.has_tables() {
                std::thread::sleep(HEARTBEAT_INTERVAL / 10);
            }
        }
        Ok(())
    }

    /// Whether the database has exactly the file's data, as after an adoption that was killed. A
    /// note of the attempt would not prove that the tables came from this file.
    fn is_loaded(&self, file: &LocalFile, database: &MountedDatabase) -> bool {
        let stem = self.point.cache.join(&database.name);
        let copy = stem.with_extension(MAIN_EXTENSION);
        database.files.vitals.has_tables()
            && file.log().is_none()
            && self.config.loader.have_same_data([file.path(), &copy])
    }

    fn load(&self, file: &LocalFile, database: &MountedDatabase) -> Result<(), BoxError> {
        if self.is_loaded(file, database) {
            return Ok(());
        }
        let Err(error) = self.config.loader.load(&database.name, file.path()) else {
            return Ok(());
        };
        // The load of a killed mount may have committed meanwhile, and must first reach the copy.
        let has_arrived = (0..2 + file.bytes() / COPIED_BYTES_PER_HEARTBEAT).any(|_| {
            std::thread::sleep(HEARTBEAT_INTERVAL);
            self.is_loaded(file, database)
        });
        has_arrived.then_some(()).ok_or(error)
    }
}

/// If the copy is slower than this, the next start completes the adoption.
const COPIED_BYTES_PER_HEARTBEAT: u64 = 32 << 20;

/// Runs `work` on another thread, because this one must still handle signals.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, MountError> + Send + 'static,
) -> Result<T, MountError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|_| MountError::Panicked)?
}

/// Logs a warning when an engine waits for a hung disk, which it cannot report itself. One sample
/// is not enough, because the whole process may have been paused.
async fn watch_engines(databases: &[MountedDatabase]) -> Infallible {
    let mut hung_samples = 0_u64;
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        let is_hung = databases
            .iter()
            .any(|database| database.files.vitals.is_hung());
        hung_samples = if is_hung { hung_samples + 1 } else { 0 };
        if hung_samples == 2 {
            tracing::warn!("the mount is out of date: {HUNG}");
        }
    }
}

async fn first_failure(ended: &mut FuturesUnordered<Ended>) -> MountError {
    match ended.next().await {
        Some(Ok(Err(error))) => error,
        _ => MountError::Panicked,
    }
}

pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, MountError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.map_err(MountError::io("start the async runtime"))
}

/// Starts the engine thread of one database. The log lines and the error of a named database
/// include its name.
fn spawn_engine(setup: Arc<MountSetup>, index: usize, ready: Ready) -> Result<Ended, MountError> {
    let (end, ended) = oneshot::channel();
    let runtime = runtime()?;
    spawn("engine", move || {
        let binding = &setup.bindings[index];
        let name = &binding.name;
        let is_named = name != DEFAULT_DATABASE;
        let _span = is_named.then(|| tracing::error_span!("database", name).entered());
        let result = runtime.block_on(serve(&setup, binding, ready));
        drop(end.send(result.map_err(|error| error.of_database(name))));
    })?;
    Ok(ended)
}

async fn serve(setup: &MountSetup, binding: &Binding, ready: Ready) -> Result<(), MountError> {
    let point = &setup.point;
    let (events, inbox) = unbounded_channel();
    let name = &binding.name;
    let search = setup.nodes.for_database(name);
    let found = search.find_leader(Purpose::Pages).await?;
    let record = binding.check_identity(&found, &setup.config).await?;
    let mut nodes = found.nodes.clone();
    if binding.has_data && found.description.application.is_none() {
        nodes.clone().find_leader(Purpose::Adoption).await?;
    }
    if let (Some(application), Some(_)) = (record.application, &setup.config.command) {
        nodes.application = Some((application, rebind_command(&setup.config)));
        // A cluster that would never grant the lease must say so before the path is changed.
        nodes.clone().find_leader(Purpose::Control).await?;
    }
    tracing::info!(cache = %point.cache.display(), "updating the local copy");
    let unusable = MountError::io(format!("use {} as --cache", point.cache.display()));
    let cache = Cache::open(&point.cache.join(name), found.cluster, found.page_size);
    let right = match setup.config.command {
        Some(_) => WriteRight::Standby,
        None => WriteRight::Always,
    };
    let access = if setup.config.allows_stale_reads {
        ReadAccess::Always
    } else {
        ReadAccess::Suspended
    };
    let copy = LocalCopy::new(cache.map_err(unusable)?, right, access);
    let mut engine = Engine::new(
        Link::with_leader(setup.identity.clone(), found),
        copy,
        inbox,
    );
    engine.run_until(LocalCopy::exists).await?;
    engine.copy.report_tables();
    let database = MountedDatabase {
        name: name.clone(),
        files: Arc::clone(&engine.copy.files),
        events,
    };
    drop(ready.send((database, nodes, record)));
    engine.run_until(|_| false).await?;
    engine.leave().await;
    Ok(())
}
