//! Failover as an application sees it: clients write while a host drops all its packets.
//!
//! The stock libSQL clients use HAProxy with the shipped configuration, and a read replica. Our own
//! clients get the addresses of all voters. With `--nocapture`, the tests print the longest time
//! for which each client could not write. They need root, and are skipped otherwise.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::links::Rule;
use wal_tests::mount::Mount;
use wal_tests::network::Switched;
use wal_tests::process::{binary, run};
use wal_tests::seed::seed;
use wal_tests::sqlite_shell::SqliteShell;
use wal_tests::third_party::{NO_PROXIES, Setup, command, go, sources};
use wal_tests::{databases, partition, ports, scratch};

const DATABASES: [&str; 2] = ["default", "acme"];
const READ_REPLICA: usize = 3;

/// A program that runs the lines of its input, and its name in the report.
type Program = (String, &'static str, Command);

/// Three voters and a read replica, each in a network namespace.
struct Site {
    cluster: ProcessCluster,
    network: Switched,
    runs: usize,
}

/// What one client has experienced.
#[derive(Default)]
struct Experience {
    acknowledged: Vec<String>,
    errors: Vec<String>,
    longest_gap: Duration,
}

/// How many writes in a row each client has had acknowledged.
struct Streaks(Vec<AtomicUsize>);

impl Streaks {
    /// Waits until every client has written often enough to have met each node of a balancer.
    fn wait(&self, cluster: &mut ProcessCluster) {
        self.0.iter().for_each(|it| it.store(0, Ordering::Relaxed));
        cluster.wait("all clients to write", |_| {
            let streaks = Vec::from_iter(self.0.iter().map(|it| it.load(Ordering::Relaxed)));
            let is_enough = streaks.iter().all(|streak| *streak >= 20);
            is_enough.then_some(()).ok_or(format!("{streaks:?}"))
        });
    }
}

impl Site {
    fn start() -> Option<Self> {
        let network = Switched::open_if_possible(4, seed())?;
        let mut cluster = partition::prepare_in_namespaces(&network, 4, &[databases::OPEN_USERS]);
        for node in 0..4 {
            let arguments = cluster.arguments(node);
            let at = arguments.iter().position(|it| it == "-bootstrap-expect");
            let role = match node {
                READ_REPLICA => "-raft-non-voter",
                _ => "-bootstrap-expect=3",
            };
            arguments.splice(at.unwrap()..at.unwrap() + 2, [role.to_owned()]);
        }
        cluster.start_all(&Formation::Expect);
        databases::create(cluster.address(0), "acme");
        for name in DATABASES {
            databases::execute(cluster.address(0), name, "CREATE TABLE t(v TEXT)");
        }
        Some(Self {
            cluster,
            network,
            runs: 0,
        })
    }

    fn wait_healthy(&self) {
        let status = run(&[
            "status",
            "-wait-seconds=60",
            "-host",
            self.cluster.address(1),
        ]);
        assert!(status.status.success(), "{status:?}");
    }

    /// Makes a node the leader of both databases.
    fn lead(&mut self, node: usize) {
        for name in DATABASES {
            while databases::wait_leader(&mut self.cluster, name, None) != node {
                let (target, host) = (format!("node{}", node + 1), self.cluster.address(node));
                drop(run(&[
                    "leader",
                    "move",
                    &target,
                    "-database",
                    name,
                    "-host",
                    host,
                ]));
            }
        }
    }

    /// Sets the links between the first node and the ports up to `last`.
    fn set_links(&self, last: usize, rule: Rule) {
        for other in 1..=last {
            self.network.set(0, other, rule.into());
            self.network.set(other, 0, rule.into());
        }
    }

    /// Lets the programs write during `fault`, and checks that no acknowledged row is lost. Returns
    /// the errors of all programs.
    fn observe(
        &mut self,
        title: &str,
        programs: Vec<Program>,
        fault: impl FnOnce(&mut Self, &Streaks),
    ) -> Vec<String> {
        self.runs += 1;
        let streaks = Streaks(programs.iter().map(|_| AtomicUsize::new(0)).collect());
        let (is_over, run) = (AtomicBool::new(false), self.runs);
        let experiences = thread::scope(|scope| {
            let is_over = &is_over;
            let clients = programs.into_iter().zip(&streaks.0);
            let clients = Vec::from_iter(clients.map(|((name, database, command), streak)| {
                let prefix = format!("{run} {name}");
                let writing = scope.spawn(move || write(command, &prefix, streak, is_over));
                (name, database, writing)
            }));
            let stop = Stop(is_over);
            streaks.wait(&mut self.cluster);
            fault(self, &streaks);
            drop(stop);
            Vec::from_iter(
                clients
                    .into_iter()
                    .map(|it| (it.0, it.1, it.2.join().unwrap())),
            )
        });
        self.set_links(self.network.clients(), Rule::Open);
        self.wait_healthy();
        println!("{title}");
        let mut errors = Vec::new();
        for (name, database, experience) in experiences {
            let all = databases::query(self.cluster.address(1), database, "SELECT v FROM t");
            let all = all.as_array().unwrap();
            let rows = BTreeSet::from_iter(all.iter().map(|it| it[0].as_str()));
            assert_eq!(rows.len(), all.len(), "{database} has a row twice");
            for row in &experience.acknowledged {
                assert!(rows.contains(&Some(row)), "{database} has lost {row}");
            }
            let seconds = experience.longest_gap.as_secs_f64();
            println!(
                "  {name:22} {database:8} {seconds:5.2} s {:?}",
                experience.errors
            );
            errors.extend(experience.errors);
        }
        errors
    }

    /// The first node's host goes silent, once while it leads and once while it follows.
    fn lose_hosts(&mut self, programs: &dyn Fn() -> Vec<Program>) -> Vec<String> {
        let roles = [("A silent leader", 0), ("A silent follower", 1)];
        let errors = roles.map(|(title, leader)| {
            self.lead(leader);
            self.observe(title, programs(), |site, streaks| {
                site.set_links(site.network.clients(), Rule::Cut);
                streaks.wait(&mut site.cluster);
            })
        });
        errors.concat()
    }

    fn restart_voters(&mut self, streaks: &Streaks) {
        for node in 0..3 {
            assert!(self.cluster.stop(node).success());
            self.cluster.start_node(node);
            self.cluster.wait_ready(node);
            self.wait_healthy();
            streaks.wait(&mut self.cluster);
        }
    }
}

/// Stops the clients, also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Inserts rows, every other one in a transaction. A client that hangs fails the test.
fn write(command: Command, prefix: &str, streak: &AtomicUsize, is_over: &AtomicBool) -> Experience {
    let mut shell = SqliteShell::start(command).unwrap();
    let mut experience = Experience::default();
    let mut acknowledged_at = None;
    for number in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let row = format!("{prefix} {number}");
        let insert = format!("INSERT INTO t VALUES('{row}')");
        let error = match number % 2 {
            0 => shell.run(&insert),
            _ => shell.run(&format!("BEGIN IMMEDIATE; {insert}; COMMIT")),
        };
        if error.is_empty() {
            let gap = acknowledged_at
                .replace(Instant::now())
                .map(|at| at.elapsed());
            experience.longest_gap = experience.longest_gap.max(gap.unwrap_or_default());
            experience.acknowledged.push(row);
            streak.fetch_add(1, Ordering::Relaxed);
        } else {
            experience.errors.push(error);
            streak.store(0, Ordering::Relaxed);
        }
        thread::sleep(Duration::from_millis(50));
    }
    experience
}

/// HAProxy with the shipped configuration. It is killed on drop.
struct Balancer {
    process: Child,
    address: String,
}

impl Balancer {
    fn start(cluster: &mut ProcessCluster) -> Self {
        let address = format!("127.0.0.1:{}", ports::reserve(1)[0]);
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut haproxy = command(&[HAPROXY, "-f", "tools/packaging/haproxy/haproxy.cfg"]);
        haproxy.current_dir(root).env("WALLABY_LISTEN", &address);
        for node in 0..3 {
            haproxy.env(format!("WALLABY_NODE{}", node + 1), cluster.address(node));
        }
        scratch::adopt(&mut haproxy);
        let process = haproxy.spawn().unwrap();
        let balancer = Self { process, address };
        cluster.wait("HAProxy", |_| {
            TcpStream::connect(&balancer.address).map_err(|error| error.to_string())
        });
        balancer
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

const HAPROXY: &str = "/usr/sbin/haproxy";

/// The name and the command line of each stock client.
fn install(setups: &[Setup; 3]) -> Option<[(&'static str, Vec<PathBuf>); 3]> {
    let [javascript, python, golang] = setups;
    let script = javascript.javascript(&sources("libsql"))?.join("shell.js");
    let folder = sources("python-libsql");
    let interpreter = python.python(&folder.join("requirements.txt"))?;
    let project = golang.go(&sources("gorm"))?;
    let build = ["build", "-mod=readonly", "-o", "client", "./shell"];
    golang.run(go(&project, &build));
    Some([
        ("JavaScript", vec!["node".into(), script]),
        ("Python", vec![interpreter, folder.join("shell.py")]),
        ("Go", vec![project.join("client")]),
    ])
}

#[test]
fn stock_clients_survive_a_silent_host() {
    let setups = ["@libsql/client", "libsql", "libsql-client-go"].map(Setup::new);
    let has_haproxy = Setup::new("HAProxy").has(&[&[HAPROXY, "-v"]]);
    let clients = has_haproxy.then(|| install(&setups)).flatten();
    let (Some(clients), Some(mut site)) = (clients, Site::start()) else {
        return;
    };
    let balancer = Balancer::start(&mut site.cluster);
    let read_replica = site.cluster.address(READ_REPLICA).to_owned();
    for (route, address) in [("HAProxy", &balancer.address), ("replica", &read_replica)] {
        let programs = || {
            let mut programs = Vec::new();
            for (language, words) in &clients {
                for (database, path) in DATABASES.into_iter().zip(["", "/d/acme/"]) {
                    let mut client = Command::new(&words[0]);
                    client.args(&words[1..]).envs(NO_PROXIES);
                    client.arg(format!("http://{address}{path}"));
                    programs.push((format!("{language}, {route}"), database, client));
                }
            }
            programs
        };
        site.lose_hosts(&programs);
        site.lead(0);
        site.observe("A leader that is cut off", programs(), |site, streaks| {
            site.set_links(READ_REPLICA, Rule::Cut);
            streaks.wait(&mut site.cluster);
        });
        let errors = site.observe("A rolling restart", programs(), Site::restart_voters);
        assert_eq!(errors, [""; 0]);
    }

    (0..2).for_each(|node| site.cluster.kill(node));
    site.cluster.wait("the remedy through HAProxy", |it| {
        let ready = it.client().get(it.address(2), "/readyz?freshness=8s");
        let status = run(&["status", "-host", &balancer.address]);
        let status = String::from_utf8_lossy(&status.stdout).into_owned();
        let has_remedy =
            ready.is_ok_and(|it| it.status == 503) && status.contains("wallaby recover");
        has_remedy.then_some(()).ok_or(status)
    });
}

#[test]
fn own_clients_survive_a_silent_host() {
    let Some(mut site) = Site::start().filter(|_| Mount::is_available()) else {
        return;
    };
    let voters = &site.cluster.addresses()[..3];
    let (wallaby, hosts) = (binary().to_str().unwrap(), voters.join(","));
    let mounts = DATABASES.map(|name| Mount::start(voters, &["-database", name]));
    let programs = || {
        let mut programs = Vec::new();
        for (database, mount) in DATABASES.into_iter().zip(&mounts) {
            let shell = [
                wallaby,
                "shell",
                "-bail=false",
                "-host",
                &hosts,
                "-database",
                database,
            ];
            let mut sqlite = command(&["sqlite3", "-cmd", ".timeout 30000"]);
            sqlite.arg(mount.database());
            programs.push(("shell".to_owned(), database, command(&shell)));
            programs.push(("mount".to_owned(), database, sqlite));
        }
        programs
    };
    site.lose_hosts(&programs);

    site.set_links(site.network.clients(), Rule::Cut);
    let backup = scratch::on_disk();
    let backup = backup.path().join("backup.db").display().to_string();
    for words in [
        &["shell", "INSERT INTO t VALUES('last')"][..],
        &["backup", "-database=acme", &backup],
        &["leader", "move"],
        &["token", "create", "acme"],
        &["members"],
    ] {
        let started = Instant::now();
        let output = run(&[words, &["-host", &hosts]].concat());
        assert!(output.status.success(), "{output:?}");
        println!("wallaby {}: {:.2?}", words[0], started.elapsed());
    }
    let started = Instant::now();
    drop(Mount::start(voters, &[]));
    println!("wallaby mount: {:.2?}", started.elapsed());
}
