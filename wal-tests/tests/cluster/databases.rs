//! Several databases on one host: each has its own Raft group, and fails and closes on its own.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT, request};
use wal_tests::links::Rule;
use wal_tests::{scratch, subprocess};
use wallaby_raft_log::log::{File, Files, RealFiles};
use wallaby_replica::Database;
use wallaby_runtime::config::{CloseMode, DatabaseConfig};
use wallaby_runtime::requests::{Level, RequestError, SqlRequest, SqlResponse};
use wallaby_sql::RequestKind;
use wallaby_sql::{StatementResult, Value};
use wallaby_transport::GroupId;

const ONE: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
const CREATE: &str = "CREATE TABLE IF NOT EXISTS t(n PRIMARY KEY)";

/// What happens to the syncs of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum SyncFault {
    #[default]
    None,
    /// Once.
    Error,
    /// Once.
    Panic,
    /// Until the fault is cleared.
    Hang,
    /// Each sync takes two seconds, which is too short to count as hung.
    Slow,
}

#[derive(Default)]
struct Control {
    fault: Mutex<SyncFault>,
    /// The runtime on which the host has opened the log.
    runtime: OnceLock<Handle>,
}

/// A real directory or file of a log, whose syncs the test controls.
struct Controlled<T: ?Sized>(Arc<Control>, Arc<T>);

impl Control {
    fn config(self: &Arc<Self>, dir: &Path) -> DatabaseConfig {
        let mut config = DatabaseConfig::new(dir.join("data"));
        std::fs::create_dir_all(dir.join("log")).unwrap();
        let files: Arc<dyn Files> = Arc::new(RealFiles::open(&dir.join("log")).unwrap());
        config.log_files = Some(Arc::new(Controlled(Arc::clone(self), files)));
        config
    }

    fn set(&self, fault: SyncFault) {
        *self.fault.lock().unwrap() = fault;
    }
}

impl Files for Controlled<dyn Files> {
    fn path(&self, name: &str) -> PathBuf {
        self.1.path(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.runtime.get_or_init(Handle::current);
        self.1.list()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(Controlled(
            Arc::clone(&self.0),
            self.1.create(name)?,
        )))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(Controlled(
            Arc::clone(&self.0),
            self.1.open(name)?,
        )))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.1.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.1.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.1.sync_dir()
    }
}

impl File for Controlled<dyn File> {
    fn length(&self) -> io::Result<u64> {
        self.1.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.1.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.1.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        loop {
            let fault = *self.0.fault.lock().unwrap();
            match fault {
                SyncFault::None => return self.1.sync_data(),
                SyncFault::Hang => std::thread::sleep(Duration::from_millis(10)),
                SyncFault::Slow => {
                    std::thread::sleep(Duration::from_secs(2));
                    return self.1.sync_data();
                }
                SyncFault::Error | SyncFault::Panic => {
                    self.0.set(SyncFault::None);
                    assert_eq!(fault, SyncFault::Error, "an injected panic");
                    return Err(io::Error::from_raw_os_error(libc::EIO));
                }
            }
        }
    }
}

fn open(nodes: &InProcessCluster, node: usize, id: GroupId, config: DatabaseConfig) -> Database {
    let opening = nodes.host(node).open_database(id, config);
    nodes.join(nodes.spawn(opening)).unwrap()
}

fn close(nodes: &InProcessCluster, node: usize, id: GroupId) {
    let closing = nodes.host(node).close_database(id);
    nodes.join(nodes.spawn(closing)).unwrap();
}

fn run(
    nodes: &InProcessCluster,
    database: &Database,
    request: SqlRequest,
) -> Result<SqlResponse, RequestError> {
    let database = database.clone();
    nodes.join(nodes.spawn(async move { database.run(request).await }))
}

fn insertion(number: i64) -> SqlRequest {
    let sql = format!("INSERT OR IGNORE INTO t VALUES ({number})");
    SqlRequest::new(request(&[CREATE, &sql], RequestKind::Execute), WAIT_TIMEOUT)
}

/// Retries until the database has acknowledged the row.
#[track_caller]
fn insert(nodes: &InProcessCluster, database: &Database, number: i64) {
    let response = nodes.wait("a write", |_| {
        run(nodes, database, insertion(number)).map_err(|error| error.to_string())
    });
    assert_eq!(response.reply.errors().next(), None);
}

/// Reads the node's own copy, once it has caught up.
#[track_caller]
fn numbers(nodes: &InProcessCluster, database: &Database) -> Vec<i64> {
    let response = nodes.wait("a read", |_| {
        let query = request(&["SELECT n FROM t ORDER BY n"], RequestKind::Query);
        let read = SqlRequest::read(query, Level::Linearizable, WAIT_TIMEOUT);
        run(nodes, database, read).map_err(|error| error.to_string())
    });
    let StatementResult::Rows(rows) = &response.reply.outcomes[0].result else {
        panic!("{response:?}");
    };
    let number = |value| match value {
        Value::Integer(number) => number,
        other => panic!("{other:?}"),
    };
    rows.values.iter().flatten().map(number).collect()
}

#[test]
fn second_database_replicates_and_fails_over_on_its_own() {
    let dir = scratch::in_memory();
    let nodes = InProcessCluster::start(3, 0, |_| ());
    let founder = nodes.status(0).raft_addr;
    let config = |node: usize| DatabaseConfig {
        join: Vec::from_iter((node > 0).then(|| founder.clone())),
        ..DatabaseConfig::new(dir.path().join(node.to_string()))
    };
    let mut copies = [0, 1, 2].map(|node| open(&nodes, node, ONE, config(node)));
    nodes.wait("three voters", |_| {
        let members = copies.iter().flat_map(|it| it.monitor().status().members);
        let voters = members.filter(|member| member.voter).count();
        (voters == 9).then_some(()).ok_or(format!("{voters} of 9"))
    });
    insert(&nodes, &nodes.node(0), 100);
    insert(&nodes, &copies[2], 1);
    close(&nodes, 0, ONE);
    let rejected = run(&nodes, &copies[0], insertion(2));
    assert!(
        matches!(rejected, Err(RequestError::OutOfService(_))),
        "{rejected:?}"
    );
    insert(&nodes, &copies[1], 3);
    copies[0] = open(&nodes, 0, ONE, config(0));
    for (node, copy) in copies.iter().enumerate() {
        assert_eq!(numbers(&nodes, copy), [1, 3]);
        assert_eq!(numbers(&nodes, &nodes.node(node)), [100]);
    }
}

#[test]
fn database_is_open_once_and_only_in_its_own_directory() {
    let dir = scratch::in_memory();
    let mut nodes = InProcessCluster::start(1, 0, |_| ());
    let (config, default) = (
        DatabaseConfig::new(dir.path().join("one")),
        nodes.options(0).database.clone(),
    );
    let rejection = |id, config: &DatabaseConfig| {
        let opening = nodes.host(0).open_database(id, config.clone());
        nodes.join(nodes.spawn(opening)).err().unwrap().to_string()
    };
    let database = open(&nodes, 0, ONE, config.clone());
    insert(&nodes, &database, 1);
    assert!(rejection(ONE, &config).contains("already open"));
    assert!(rejection(GroupId::DEFAULT, &config).contains("already open"));
    assert!(rejection(OTHER, &config).contains("its own directory"));
    let default = DatabaseConfig::new(default.data_dir);
    assert!(rejection(OTHER, &default).contains("its own directory"));
    let closing = nodes.host(0).close_database(GroupId::DEFAULT);
    assert!(nodes.join(nodes.spawn(closing)).is_err());
    insert(&nodes, &nodes.node(0), 2);
    assert_eq!(numbers(&nodes, &database), [1]);
    let closings = [(); 2].map(|()| nodes.spawn(nodes.host(0).close_database(ONE)));
    let closed = closings.map(|closing| nodes.join(closing).is_ok());
    assert!(closed[0] != closed[1], "{closed:?}");
    assert_eq!(numbers(&nodes, &open(&nodes, 0, ONE, config)), [1]);
}

#[test]
#[ignore = "long: cargo test-all"]
fn error_panic_or_hang_in_one_replica_leaves_the_other_serving() {
    let (dir, control) = (scratch::in_memory(), Arc::<Control>::default());
    let nodes = InProcessCluster::start(1, 0, |_| ());
    let (healthy, failing) = (
        nodes.node(0),
        open(&nodes, 0, ONE, control.config(dir.path())),
    );
    insert(&nodes, &failing, 0);
    let term = healthy.monitor().status().term;
    for (number, fault) in (1..).zip([SyncFault::Error, SyncFault::Panic, SyncFault::Hang]) {
        control.set(fault);
        let database = failing.clone();
        let interrupted = nodes.spawn(async move { database.run(insertion(number)).await });
        nodes.wait("the fault to show", |_| {
            let status = failing.monitor().status();
            let health = format!("{:?}", failing.monitor().health().findings);
            let is_shown = match fault {
                SyncFault::Hang => status.disk_hung.is_some(),
                _ => {
                    status.out_of_service.is_some()
                        || (interrupted.is_finished() && health.contains("reopened"))
                }
            };
            is_shown.then_some(()).ok_or(health)
        });
        run(&nodes, &healthy, insertion(-number)).unwrap();
        let status = healthy.monitor().status();
        assert!(status.ready && status.term == term, "{fault:?}: {status:?}");
        control.set(SyncFault::None);
        let interrupted = nodes.join(interrupted);
        assert!(
            fault == SyncFault::Hang || interrupted.is_err(),
            "{interrupted:?}"
        );
        insert(&nodes, &failing, number);
    }
    assert_eq!(numbers(&nodes, &failing), [0, 1, 2, 3]);
    assert_eq!(numbers(&nodes, &healthy), [-3, -2, -1]);
    let health = format!("{:?}", healthy.monitor().health().findings);
    assert!(!health.contains("reopened"), "{health}");
}

#[test]
fn error_while_the_log_or_the_database_closes_is_a_failure() {
    let (dir, control) = (scratch::in_memory(), Arc::<Control>::default());
    let nodes = InProcessCluster::start(1, 0, |_| ());
    let mut config = control.config(dir.path());
    config.close_mode = CloseMode::Sleep;
    let fails_after = |number, fault: &dyn Fn()| {
        let database = open(&nodes, 0, ONE, config.clone());
        insert(&nodes, &database, number);
        fault();
        close(&nodes, 0, ONE);
        database.group().has_failed()
    };
    assert!(!fails_after(1, &|| ()));
    assert!(fails_after(2, &|| control.set(SyncFault::Error)));
    let wal_index = config.data_dir.join("db.sqlite-shm");
    assert!(fails_after(3, &|| {
        std::fs::remove_file(&wal_index).unwrap();
        std::fs::create_dir(&wal_index).unwrap();
    }));
    std::fs::remove_dir(wal_index).unwrap();
    assert_eq!(numbers(&nodes, &open(&nodes, 0, ONE, config)), [1, 2, 3]);
}

/// Starts nodes whose default database has a controlled log.
fn start_controlled(
    size: usize,
    dir: &Path,
    election: Option<Duration>,
) -> (InProcessCluster, Vec<Arc<Control>>) {
    let mut nodes = InProcessCluster::prepare(size, 0, |it| it.database.election = election);
    let controls: Vec<Arc<Control>> = (0..size).map(|_| Arc::default()).collect();
    for (node, control) in controls.iter().enumerate() {
        let config = control.config(&dir.join(node.to_string()));
        nodes.options(node).database.log_files = config.log_files;
        nodes.start_node(node);
    }
    (nodes, controls)
}

#[test]
#[ignore = "long: cargo test-all"]
fn slow_leader_yields_only_to_faster_disks() {
    subprocess::simulated(|| {
        let dir = scratch::in_memory();
        // No leader lasts unless a majority syncs within the election timeout.
        let (nodes, controls) = start_controlled(3, dir.path(), Some(Duration::from_secs(5)));
        let leader = nodes.wait_leader();
        nodes.wait_ready();
        let (term, follower) = (nodes.status(leader).term, (leader + 1) % 3);
        insert(&nodes, &nodes.node(follower), 0);
        nodes.wait_converged();

        for control in &controls {
            control.set(SyncFault::Slow);
        }
        (1..=30).for_each(|number| insert(&nodes, &nodes.node(follower), number));
        assert_eq!(nodes.status(follower).term, term);

        controls[follower].set(SyncFault::None);
        controls[(leader + 2) % 3].set(SyncFault::None);
        (31..=60).for_each(|number| insert(&nodes, &nodes.node(follower), number));
        assert!(nodes.status(follower).term > term);

        controls[leader].set(SyncFault::None);
        assert_eq!(numbers(&nodes, &nodes.node(leader)), Vec::from_iter(0..=60));
        nodes.assert_identical();
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn hung_leader_yields_to_a_majority_that_it_reaches_only_in_part() {
    subprocess::simulated(|| {
        for (size, unreachable) in [(3, 1), (5, 2)] {
            let dir = scratch::in_memory();
            let (nodes, controls) = start_controlled(size, dir.path(), None);
            let leader = nodes.wait_leader();
            nodes.wait_ready();
            for other in (1..=unreachable).map(|offset| (leader + offset) % size) {
                nodes.links().set_pair(leader, other, Rule::Cut);
            }
            insert(&nodes, &nodes.node(leader), 1);

            controls[leader].set(SyncFault::Hang);
            let sql = ["INSERT OR IGNORE INTO t VALUES (2)"];
            drop(nodes.execute(leader, &sql, Duration::from_secs(1)));
            let successor = nodes.node(nodes.wait_leader_other_than(leader));
            insert(&nodes, &successor, 2);
            insert(&nodes, &successor, 3);

            controls[leader].set(SyncFault::None);
            nodes.heal();
            assert_eq!(numbers(&nodes, &nodes.node(leader)), [1, 2, 3]);
            nodes.assert_identical();
        }
    });
}

/// The names of the threads, except those that pools start and end as the load requires.
fn own_threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
    let is_pooled = |name: &str| {
        ["raft", "reader", "tokio", "node"]
            .iter()
            .any(|it| name.starts_with(it))
    };
    let mut names: Vec<String> = names.filter(|name| !is_pooled(name)).collect();
    names.sort();
    names
}

/// The open files, except those of the default database, whose readers come and go.
fn descriptors(default_dir: &Path) -> Vec<PathBuf> {
    let links = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let files = links.filter_map(|link| std::fs::read_link(link.path()).ok());
    let mut files: Vec<PathBuf> = files.filter(|it| !it.starts_with(default_dir)).collect();
    files.sort();
    files
}

#[test]
#[ignore = "long: cargo test-all"]
fn opening_and_closing_leaves_no_thread_task_or_descriptor() {
    subprocess::isolated(|| {
        let (dir, control) = (scratch::in_memory(), Arc::<Control>::default());
        let nodes = InProcessCluster::start(1, 0, |_| ());
        open(&nodes, 0, OTHER, control.config(dir.path()));
        close(&nodes, 0, OTHER);
        let default_dir = nodes.node(0).config().data_dir.clone();
        let tasks = || control.runtime.get().unwrap().metrics().num_alive_tasks();
        insert(&nodes, &nodes.node(0), 0);
        let (threads, files, tasks_before) = (own_threads(), descriptors(&default_dir), tasks());
        let config = DatabaseConfig {
            log_segment_bytes: 256 << 10,
            heartbeat: Some(Duration::from_millis(10)),
            ..DatabaseConfig::new(dir.path().join("cycled"))
        };
        // Most replicas are closed while they still start, which leaves the most to clean up.
        for cycle in 0..1000 {
            let database = open(&nodes, 0, ONE, config.clone());
            if cycle % 20 == 0 {
                insert(&nodes, &database, cycle / 20);
                assert_eq!(numbers(&nodes, &database), Vec::from_iter(0..=cycle / 20));
            }
            if cycle == 0 {
                nodes.wait("two threads for the replica", |_| {
                    let now = own_threads();
                    (now.len() == threads.len() + 2)
                        .then_some(())
                        .ok_or(format!("{now:?}"))
                });
            }
            close(&nodes, 0, ONE);
        }
        nodes.wait("everything to end", |_| {
            let now = (own_threads(), descriptors(&default_dir), tasks());
            let is_clean = now.0.len() <= threads.len() && now.1 == files && now.2 <= tasks_before;
            let before = (&threads, &files, tasks_before);
            is_clean
                .then_some(())
                .ok_or(format!("{now:?}, before: {before:?}"))
        });
        assert!(std::fs::read_dir("/proc/self/task").unwrap().count() < 100);
    });
}
