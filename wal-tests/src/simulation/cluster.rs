//! The simulated nodes and their lifecycle: start, graceful stop, crash, power loss and pause.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use wallaby_archive::{Retention, Store};
use wallaby_host::{DatabaseId, DatabaseRecord, Host, HostConfig, Location};
use wallaby_ops::ArchiveOptions;
use wallaby_replica::{Database, SessionResponse};
use wallaby_runtime::requests::changes::{
    ChangeEvent, Consumer, FeedError, FeedPosition, FeedRequest, FeedStart,
};
use wallaby_runtime::requests::session::{SessionRequest, StaleSession};
use wallaby_runtime::requests::{RequestError, SqlRequest, SqlResponse};
use wallaby_runtime::status::NodeStatus;
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_transport::ClusterKey;

use super::disk::Disk;
use super::events::Events;
use super::network::Network;
use super::threads::{self, DiskSpeed};
use crate::consumers::Restores;
use crate::files::Keep;
use crate::in_process::{DatabaseSnapshot, read_snapshot, stage_count};
use crate::queue_counts::QueueCounts;
use crate::seed::Random;
use crate::variation::Variation;

/// A command to a node's thread. It takes the place of the HTTP interface.
enum Command {
    Close(oneshot::Sender<()>),
    Run(Box<dyn FnOnce(Host) + Send>),
}

/// The events of a feed, and the position at its end or the error that ended it.
pub type Delivery = (Vec<ChangeEvent>, Result<FeedPosition, FeedError>);

/// A simulated cluster.
pub struct Cluster {
    /// The network between the nodes.
    pub network: Network,
    /// The event log of the run.
    pub events: Arc<Events>,
    /// Whether the leader archives its commits.
    pub is_archived: bool,
    /// The settings that were drawn from the seed.
    pub variation: Variation,
    /// Whether the run has named databases, and wipes and drains nodes.
    pub has_databases: bool,
    /// Whether those stay open between their bursts, and with five nodes have five voters.
    pub keeps_databases_open: bool,
    dir: PathBuf,
    slots: Vec<Mutex<Slot>>,
    incarnations: Mutex<u32>,
    counts: Mutex<Counts>,
}

/// The state of one cluster member, running or not.
struct Slot {
    dir: PathBuf,
    disk: Disk,
    was_wiped: bool,
    was_flipped: bool,
    incarnation: Option<Incarnation>,
}

/// One run of a node, from start to stop.
#[derive(Clone)]
struct Incarnation {
    group: u32,
    commands: mpsc::UnboundedSender<Command>,
    node: Arc<OnceLock<Host>>,
    is_paused: bool,
}

/// Counters summed over all incarnations of all nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Node starts.
    pub starts: u64,
    /// Data directories destroyed.
    pub wipes: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// Log entries truncated because they conflicted with a new leader's log.
    pub cut_off: u64,
    /// Transactions that were executed and then discarded.
    pub discarded: u64,
    /// What happened to pending commits.
    pub queues: QueueCounts,
}

impl Counts {
    fn add(&mut self, status: &NodeStatus, node: &Database) {
        let stage = |name| stage_count(status, name);
        let counters = node.counters().all();
        let value =
            |counter| counters[wallaby_runtime::status::counters::Counted::index(counter)].value;
        self.installs += value(NodeCounter::SnapshotsInstalled);
        self.queues.add(value);
        self.cut_off += status.log_cut_off;
        self.discarded += stage("Executed").saturating_sub(stage("Applied"));
    }
}

impl Cluster {
    /// Prepares nodes that will bootstrap a cluster, without starting them.
    ///
    /// # Panics
    ///
    /// If the cluster key cannot be written to `dir`.
    #[must_use]
    pub fn new(
        nodes: usize,
        dir: &Path,
        network: Network,
        events: Arc<Events>,
        disks_lie: bool,
        variation: Variation,
    ) -> Self {
        let key = ClusterKey::generate().expect("failed to generate a cluster key");
        key.write_new(&dir.join("key"))
            .expect("failed to create the file");
        let slot = |node: usize| {
            Mutex::new(Slot {
                dir: dir.join(format!("node{}-0", node + 1)),
                disk: Disk::new(disks_lie),
                was_wiped: false,
                was_flipped: false,
                incarnation: None,
            })
        };
        Self {
            network,
            events,
            variation,
            is_archived: false,
            has_databases: false,
            keeps_databases_open: false,
            dir: dir.to_owned(),
            slots: (0..nodes).map(slot).collect(),
            incarnations: Mutex::default(),
            counts: Mutex::default(),
        }
    }

    /// The archive, if the cluster has one.
    #[must_use]
    pub fn archive(&self) -> Option<Restores> {
        self.is_archived.then(|| Restores::new(&self.dir))
    }

    /// The number of nodes, running or not.
    #[must_use]
    pub fn size(&self) -> usize {
        self.slots.len()
    }

    /// The indexes of the running nodes.
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        let runs = |node: &usize| self.incarnation(*node).is_some();
        (0..self.size()).filter(runs).collect()
    }

    /// Whether a node is paused.
    #[must_use]
    pub fn is_paused(&self, node: usize) -> bool {
        self.incarnation(node)
            .is_some_and(|incarnation| incarnation.is_paused)
    }

    fn slot(&self, node: usize) -> MutexGuard<'_, Slot> {
        lock(&self.slots[node])
    }

    fn incarnation(&self, node: usize) -> Option<Incarnation> {
        self.slot(node).incarnation.clone()
    }

    fn options(&self, node: usize, slot: &Slot) -> HostConfig {
        let address = |node: usize| Network::address(node).to_string();
        let name = format!("node{}", node + 1);
        let http = format!("{name}:4001");
        let mut options = HostConfig::new(slot.dir.clone(), address(node), http);
        options.node.name = Some(name);
        options.database.join = (0..self.size()).map(address).collect();
        options.database.bootstrap_expect = self.size() as u64;
        options.database.bootstrap_timeout = Duration::from_secs(60);
        options.cluster_key = Some(self.dir.join("key"));
        options.sockets = Arc::new(self.network.clone());
        options.database.log_files = Some(Arc::new(slot.disk.clone()));
        options.readers = 2;
        options.database.reopen_backoff_max = Duration::from_secs(2);
        options.heap_bytes_max = 1 << 30;
        // Nodes report their free disk space, capped at what the largest transaction needs. Every
        // disk has more than this, so the reported value is the same in every run.
        options.database.transaction_bytes_max = 64 << 20;
        // Small limits make a one-minute run exercise paths that otherwise take weeks to reach.
        options.database.entry_bytes_max = 128 << 10;
        options.database.log_segment_bytes = self.variation.segment_factor * (256 << 10);
        options.database.page_size = self.variation.page_size;
        options.database.log_tail_bytes = 64 << 10;
        // The log must hold what the operator writes between two uploads, or the archive has a gap.
        options.database.log_catch_up_bytes = if self.is_archived { 1 << 20 } else { 256 << 10 };
        options.database.changes.retention =
            wallaby_runtime::requests::changes::Retention::Bytes(256 << 10);
        options.database.is_archived = self.is_archived;
        options.database.checkpoint_wal_bytes = self.variation.checkpoint_bytes;
        options.database.scrub_interval = Duration::from_secs(3);
        options.database.checkpoint_entries = 200;
        options.database.checkpoint_interval = Duration::from_secs(2);
        options.database.transactions.idle_timeout = super::transactions::IDLE_TIMEOUT;
        options.database.transactions.age_max = Duration::from_secs(10);
        if self.keeps_databases_open {
            options.databases.open_max = Some(16);
        } else {
            options.databases.sleep_after = Duration::from_millis(300);
            options.databases.open_max = Some(3);
        }
        options.databases.replicas = self.database_replicas();
        options
    }

    /// The number of voters of each named database.
    #[must_use]
    pub fn database_replicas(&self) -> usize {
        if self.keeps_databases_open && self.size() == 5 {
            5
        } else {
            3
        }
    }

    /// Starts a node.
    ///
    /// # Panics
    ///
    /// If the node is already running or its thread cannot be spawned.
    pub fn start(&self, node: usize) {
        let mut slot = self.slot(node);
        assert!(
            slot.incarnation.is_none(),
            "node {} is already running",
            node + 1
        );
        let group = self.next_incarnation();
        self.events.record(&format!("node {} starts", node + 1));
        let (commands, asked) = mpsc::unbounded_channel();
        let shared = Arc::new(OnceLock::new());
        let incarnation = Incarnation {
            group,
            commands,
            node: Arc::clone(&shared),
            is_paused: false,
        };
        slot.incarnation = Some(incarnation);
        let options = self.options(node, &slot);
        let flipped = slot.was_flipped.then(|| slot.disk.clone());
        let archive_url = self.archive().map(|archive| archive.url());
        let events = Arc::clone(&self.events);
        let thread = std::thread::Builder::new().name(format!("incarnation {group}"));
        let started = thread.spawn(move || {
            threads::enter(group);
            run_node(
                node,
                open(options, flipped),
                archive_url,
                asked,
                &shared,
                &events,
            );
        });
        drop(started.expect("failed to spawn a thread"));
        lock(&self.counts).starts += 1;
    }

    /// Allocates a new thread group number.
    fn next_incarnation(&self) -> u32 {
        let mut incarnations = lock(&self.incarnations);
        *incarnations += 1;
        *incarnations
    }

    /// Crashes a node. `keep` selects which unsynced changes of the Raft log survive. All other
    /// files survive as written.
    ///
    /// # Panics
    ///
    /// If the node is not running or its directory cannot be copied.
    pub fn crash(&self, node: usize, keep: Keep, seed: u64) {
        self.count(node);
        let incarnation = self
            .slot(node)
            .incarnation
            .take()
            .expect("the node is not running");
        threads::freeze(incarnation.group);
        self.network.unplug(node);
        let number = self.next_incarnation();
        let mut slot = self.slot(node);
        slot.disk = slot.disk.restart(keep, seed);
        // The frozen threads keep their file locks, so the node restarts from a copy.
        let next = self.dir.join(format!("node{}-{number}", node + 1));
        if slot.dir.exists() {
            copy(&slot.dir, &next).expect("failed to copy the data directory");
        }
        slot.dir = next;
        drop(slot);
        self.events
            .record(&format!("node {} crashes, {keep:?}", node + 1));
        // Dropping the incarnation would run shutdown code, which a real crash does not.
        std::mem::forget(incarnation);
    }

    /// Crashes a running node and destroys its data.
    pub fn wipe(&self, node: usize) {
        self.crash(node, Keep::Nothing, 0);
        let mut slot = self.slot(node);
        std::fs::remove_dir_all(&slot.dir).expect("failed to remove the data directory");
        (slot.disk, slot.was_wiped) = (Disk::new(false), true);
        lock(&self.counts).wipes += 1;
    }

    /// Flips a bit in the log of a node's default database.
    pub fn flip_log(&self, node: usize, random: &mut Random) {
        let mut slot = self.slot(node);
        slot.was_flipped = true;
        slot.disk.flip(random);
    }

    /// Flips a bit in any other file of a node that is down.
    pub fn flip_file(&self, node: usize, random: &mut Random, has_crashed: bool) {
        let mut slot = self.slot(node);
        slot.was_flipped = true;
        crate::corruption::flip_any(random, &slot.dir, has_crashed);
    }

    /// Whether a bit has ever been flipped on a node.
    #[must_use]
    pub fn was_flipped(&self, node: usize) -> bool {
        self.slot(node).was_flipped
    }

    /// Shuts a node down gracefully.
    pub async fn stop(&self, node: usize) {
        self.count(node);
        let Some(incarnation) = self.incarnation(node) else {
            return;
        };
        self.events.record(&format!("node {} stops", node + 1));
        let (done, closed) = oneshot::channel();
        let asked = incarnation.commands.send(Command::Close(done));
        let closed = async { asked.is_ok() && closed.await.is_ok() };
        let closed = tokio::time::timeout(CLOSE_TIMEOUT, closed).await;
        if closed != Ok(true) {
            self.events
                .violation(&format!("node {} failed to close: {closed:?}", node + 1));
        }
        self.events
            .record(&format!("node {} has stopped", node + 1));
        self.slot(node).incarnation = None;
    }

    /// Pauses all threads of a node.
    pub fn pause(&self, node: usize) {
        if let Some(incarnation) = &mut self.slot(node).incarnation {
            incarnation.is_paused = true;
            threads::pause(incarnation.group);
            self.events.record(&format!("node {} is paused", node + 1));
        }
    }

    /// Resumes a paused node.
    pub fn resume(&self, node: usize) {
        if let Some(incarnation) = &mut self.slot(node).incarnation
            && incarnation.is_paused
        {
            incarnation.is_paused = false;
            threads::resume(incarnation.group);
            self.events.record(&format!("node {} resumes", node + 1));
        }
    }

    /// Sets the speed of a node's disk.
    pub fn set_disk_speed(&self, node: usize, speed: DiskSpeed) {
        if let Some(incarnation) = self.incarnation(node) {
            threads::set_disk_speed(incarnation.group, speed);
            self.events
                .record(&format!("the disk of node {}: {speed:?}", node + 1));
        }
    }

    /// Sets whether the next sync of a node's log fails, which makes it reopen its database.
    pub fn fail_next_sync(&self, node: usize, fails: bool) {
        self.slot(node).disk.fail_next_sync(fails);
    }

    /// Whether a node has no fault, if given twice, or else the link from one node to another.
    #[must_use]
    pub fn is_healthy(&self, from: usize, to: usize) -> bool {
        if from != to {
            return self.network.is_good(from, to);
        }
        let was_wiped = self.slot(from).was_wiped;
        if (was_wiped || self.was_flipped(from)) && !self.is_voter(from) {
            return false;
        }
        self.incarnation(from).is_some_and(|it| {
            let speed = threads::disk_speed(it.group);
            !it.is_paused && matches!(speed, DiskSpeed::Fast | DiskSpeed::Slow)
        })
    }

    /// Whether a node responds, and finds no problem in the cluster.
    #[must_use]
    pub fn reports_ok(&self, node: usize) -> bool {
        let health = self.host(node).map(|it| it.database().monitor().health());
        health.is_some_and(|health| {
            health
                .findings
                .iter()
                .all(|it| IGNORED_CHECKS.contains(&it.check.name()))
        })
    }

    /// Returns whether a node has aborted.
    #[must_use]
    pub fn has_aborted(&self, node: usize) -> bool {
        self.incarnation(node)
            .is_some_and(|incarnation| threads::has_aborted(incarnation.group))
    }

    /// A node, unless it is stopped, paused or still opening.
    #[must_use]
    pub fn host(&self, node: usize) -> Option<Host> {
        let incarnation = self.incarnation(node).filter(|it| !it.is_paused)?;
        incarnation.node.get().cloned()
    }

    /// The status of the default database on a [`Self::host`].
    #[must_use]
    pub fn status(&self, node: usize) -> Option<NodeStatus> {
        self.host(node).map(|it| it.database().monitor().status())
    }

    fn count(&self, node: usize) {
        if let Some(status) = self.status(node)
            && let Some(incarnation) = self.incarnation(node)
            && let Some(node) = incarnation.node.get()
        {
            lock(&self.counts).add(&status, node.database());
        }
    }

    /// The counters of all past and current incarnations.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let mut counts = *lock(&self.counts);
        for node in self.running() {
            if let Some(status) = self.status(node)
                && let Some(incarnation) = self.incarnation(node)
                && let Some(node) = incarnation.node.get()
            {
                counts.add(&status, node.database());
            }
        }
        counts
    }

    /// Sends a request for a named database, or the default one, to a node. Returns `None` if the
    /// node stopped without responding.
    pub async fn run(
        &self,
        node: usize,
        database: Option<DatabaseId>,
        request: SqlRequest,
    ) -> Option<Result<SqlResponse, RequestError>> {
        self.on_database(node, database, |it| async move { it.run(request).await })
            .await
    }

    /// Sends a session request, as [`Self::run`] does. Dropping the future disconnects the client.
    pub async fn run_session(
        &self,
        node: usize,
        database: Option<DatabaseId>,
        request: SessionRequest,
    ) -> Option<Result<Result<SessionResponse, StaleSession>, RequestError>> {
        let (_connection, disconnected) = oneshot::channel::<()>();
        let run = |database: Database| async move {
            tokio::select! {
                biased;
                response = database.run_session(request) => Ok(response),
                _ = disconnected => Err(RequestError::Unknown("disconnected".to_owned())),
            }
        };
        self.on_database(node, database, run).await
    }

    /// Takes a snapshot of a node's default database.
    pub async fn snapshot(&self, node: usize) -> Option<Result<DatabaseSnapshot, RequestError>> {
        self.on_database(node, None, |it| async move { read_snapshot(&it).await })
            .await
    }

    /// Enables change data capture through a node.
    pub async fn enable_capture(&self, node: usize) -> Option<Result<(), RequestError>> {
        let enable =
            |it: Database| async move { it.admin().set_capture(true, FEED_TIMEOUT, None).await };
        self.on_database(node, None, enable).await
    }

    /// Reads a node's change feed to its end.
    pub async fn changes(&self, node: usize, from: FeedPosition) -> Option<Delivery> {
        let read = move |host: Host| async move {
            let mut events = Vec::new();
            let end = read_feed(host.database(), from, &mut events).await;
            (events, end)
        };
        self.on_host(node, read).await
    }

    /// Runs `work` on a node's replica of a database. A node without one redirects the client.
    pub async fn on_database<T: Send + 'static, F>(
        &self,
        mut node: usize,
        database: Option<DatabaseId>,
        mut work: impl FnOnce(Database) -> F + Send + 'static,
    ) -> Option<Result<T, RequestError>>
    where
        F: Future<Output = Result<T, RequestError>> + Send + 'static,
    {
        let Some(uuid) = database else {
            return self
                .on_host(node, |host| work(host.database().clone()))
                .await;
        };
        for _ in 0..2 {
            let attempt = self.on_host(node, move |host| async move {
                match host.databases().locate(uuid).await {
                    Ok(Location::Here(guard)) => Ok(work(Database::clone(&guard)).await),
                    Ok(Location::Elsewhere(holders)) => Err((holders, work)),
                    Err(error) => Ok(Err(RequestError::NotReady(error.to_string()))),
                }
            });
            let holders;
            (holders, work) = match attempt.await? {
                Ok(result) => return Some(result),
                Err(redirect) => redirect,
            };
            let mut holders = holders.iter().filter_map(|name| Self::node_named(name));
            node = holders.find(|it| self.host(*it).is_some()).unwrap_or(node);
        }
        Some(Err(RequestError::NotReady("no replica".to_owned())))
    }

    /// Runs `work` on a node's own runtime. Returns `None` if the node stopped without responding.
    pub async fn on_host<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        work: impl FnOnce(Host) -> F + Send + 'static,
    ) -> Option<T> {
        let (reply, received) = oneshot::channel();
        let command = Command::Run(Box::new(|host| {
            let work = Box::pin(work(host));
            // The caller may have timed out.
            tokio::spawn(async { drop(reply.send(work.await)) });
        }));
        self.incarnation(node)?.commands.send(command).ok()?;
        received.await.ok()
    }

    /// The index of the node with this name.
    #[must_use]
    pub fn node_named(name: &str) -> Option<usize> {
        Some(name.strip_prefix("node")?.parse::<usize>().ok()? - 1)
    }

    /// The directory in which a node would keep a named database.
    #[must_use]
    pub fn replica_dir(&self, node: usize, record: &DatabaseRecord) -> PathBuf {
        let group = record.group.expect("the database has no group").0;
        self.slot(node).dir.join(format!("databases/{group:032x}"))
    }

    /// Checks what an operator would before wiping a node.
    ///
    /// # Errors
    ///
    /// A node is not a voter, or reports a database that has a problem or is moving.
    pub async fn check_settled(&self) -> Result<(), String> {
        for node in 0..self.size() {
            let summarize =
                |host: Host| async move { host.databases().summary(&*host.health().await) };
            let summary =
                tokio::time::timeout(Duration::from_secs(5), self.on_host(node, summarize));
            let summary = serde_json::json!(summary.await.ok().filter(|_| self.is_voter(node)));
            if !crate::databases::is_settled(&summary) {
                return Err(format!("node {} reports {summary}", node + 1));
            }
        }
        Ok(())
    }

    /// Whether a node runs, and knows itself as a voter.
    #[must_use]
    pub fn is_voter(&self, node: usize) -> bool {
        self.status(node).is_some_and(|status| {
            let mut members = status.members.iter();
            members.any(|it| it.raft_id == status.raft_id && it.voter)
        })
    }

    /// The number of a node's current incarnation, which changes with every restart.
    #[must_use]
    pub fn incarnation_number(&self, node: usize) -> Option<u32> {
        self.incarnation(node).map(|incarnation| incarnation.group)
    }
}

/// Opens a node. `flipped` is its disk if it may have corrupt files.
async fn open(
    options: HostConfig,
    flipped: Option<Disk>,
) -> Result<Host, wallaby_runtime::error::Error> {
    use wallaby_runtime::error::Error::{Corrupt, Log};
    match (Host::open(options.clone()).await, flipped) {
        // A rebuild moves the log's directory aside, but the simulated disk is not in it.
        (Err(Log(wallaby_raft_log::log::LogError::IdentityMismatch { .. })), Some(disk)) => {
            disk.clear();
        }
        // The same, if the flip has hit the header that holds the identity.
        (Err(Log(wallaby_raft_log::log::LogError::Corrupt { .. })), Some(disk))
            if options.database.data_dir.join("rebuild").exists() =>
        {
            disk.clear();
        }
        // A node that does not know its cluster asks the operator for an empty directory.
        (Err(Corrupt { file, .. }), Some(disk)) if file.ends_with("identity") => {
            disk.clear();
            std::fs::remove_dir_all(&options.database.data_dir).expect("failed to wipe the node");
        }
        (opened, _) => return opened,
    }
    Host::open(options).await
}

/// The main thread of one incarnation.
fn run_node(
    number: usize,
    opening: impl Future<Output = Result<Host, wallaby_runtime::error::Error>>,
    archive_url: Option<String>,
    mut asked: mpsc::UnboundedReceiver<Command>,
    shared: &OnceLock<Host>,
    events: &Arc<Events>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.expect("failed to start the runtime");
    runtime.block_on(async move {
        let host = match opening.await {
            Ok(host) => host,
            Err(error) => {
                let what = format!("node {} failed to open: {error}", number + 1);
                return events.violation(&what);
            }
        };
        events.record(&format!("node {} is open", number + 1));
        let node = host.database().clone();
        drop(shared.set(host.clone()));
        let archiver = archive_url.map(|url| {
            let store = Store::create(&url).expect("failed to create the archive");
            wallaby_ops::archive(&node, store, ARCHIVE_OPTIONS)
        });
        let mut failure = node.failure();
        let watched = Arc::clone(events);
        tokio::spawn(async move {
            if let Ok(why) = failure.wait_for(Option::is_some).await {
                watched.violation(&format!("node {} has failed: {:?}", number + 1, *why));
            }
        });
        while let Some(command) = asked.recv().await {
            match command {
                Command::Close(done) => {
                    if let Some(archiver) = archiver {
                        archiver.stop().await;
                    }
                    host.close().await;
                    // The caller may have timed out.
                    let _ = done.send(());
                    return;
                }
                Command::Run(start) => start(host.clone()),
            }
        }
    });
}

async fn read_feed(
    node: &Database,
    from: FeedPosition,
    events: &mut Vec<ChangeEvent>,
) -> Result<FeedPosition, FeedError> {
    let request = FeedRequest {
        start: FeedStart::After(from),
        tables: Vec::new(),
        follows: false,
        consumer: Consumer::Client(None),
        timeout: FEED_TIMEOUT,
    };
    let mut feed = node.changes(request).await?;
    while let Some(more) = feed.next().await? {
        events.extend(more);
    }
    Ok(feed.position())
}

/// Recursively copies a directory. The destination must not exist.
pub(crate) fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to)?;
        } else {
            std::fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A warning about an earlier incident must not excuse a later outage. Nor must the one about the
/// store's timestamps, which come from the real clock.
pub(super) const IGNORED_CHECKS: [&str; 3] = ["reopened", "corruption", "clock"];
/// The timeout of a graceful shutdown, which includes a leadership transfer and a checkpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
const FEED_TIMEOUT: Duration = Duration::from_secs(1);
/// Nothing expires, because the store's timestamps come from the real clock.
const ARCHIVE_OPTIONS: ArchiveOptions = ArchiveOptions {
    cluster_name: None,
    retention: Retention {
        period: Duration::from_secs(86_400),
        snapshot_interval: Duration::from_secs(6),
    },
    incremental_interval: Duration::from_secs(2),
    verify_interval: None,
};
