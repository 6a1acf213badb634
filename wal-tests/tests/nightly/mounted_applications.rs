//! Django, JDBC and PocketBase on two mounts, set up by the commands of their guides.
//!
//! `WAL_FAILOVERS` sets the number of PocketBase's failovers, which is 20 by default.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::{Mount, wait};
use wal_tests::nginx::Nginx;
use wal_tests::ports;
use wal_tests::process::{self, Process, Signal};
use wal_tests::third_party::{Setup, command, copy, go, sources};
use wallaby_http::Page;

const POCKETBASE: &str = "github.com/pocketbase/pocketbase";
const POCKETBASE_VERSION: &str = "v0.36.0";
/// Creates a collection that needs no login.
const MIGRATION: &str = "migrate((app) => app.save(new Collection({ type: 'base', name: 'notes',
    listRule: '', createRule: '', fields: [{ type: 'text', name: 'text' }] })))";
const RECORDS: &str = "/api/collections/notes/records";

#[test]
fn django_guide_works() {
    let setup = Setup::new("django");
    if !Mount::is_available() || !Nginx::is_installed() {
        return;
    }
    let Some(python) = setup.python(&sources("django").join("requirements.txt")) else {
        return;
    };
    let mut site = Site::new(setup, python.parent().unwrap());
    site.run(0, "django-admin startproject mysite .");
    copy(&site.project(0), &site.project(1));
    site.run(0, "python manage.py migrate auth");
    site.follow("django", "Run Django on two hosts");
    let balancer = site.start_balancer();
    for address in [&site.addresses[0], &site.addresses[1], balancer.address()] {
        wait_for_page(address, "/admin/login/");
    }

    let program = "python manage.py shell -c 'from django.db.transaction import atomic
from uuid import uuid4
for _ in range(200):
    with atomic(): user = User.objects.create(username=uuid4(), last_name=User.objects.count())
    print(\"ticket\", user.last_name, flush=True)'";
    site.issue_tickets(program, "SELECT last_name FROM auth_user WHERE id > 1");
    for server in &mut site.servers {
        server.signal(Signal::TERM);
        server.wait(Duration::from_secs(60));
    }
}

#[test]
fn jdbc_guide_works() {
    let setup = Setup::new("jdbc");
    if !Mount::is_available() || !setup.has(&[&["mvn", "--version"], &["javac", "--version"]]) {
        return;
    }
    let programs = setup.path("");
    let mut site = Site::new(setup, &programs);
    site.follow("jdbc", "Run a transaction on two hosts");
    site.issue_tickets(
        "java -cp 'lib/*' Tickets.java 200",
        "SELECT CAST(number AS TEXT) FROM tickets WHERE rowid > 2",
    );
}

#[test]
fn pocketbase_keeps_acknowledged_records() {
    let Some(mut site) = install_pocketbase() else {
        return;
    };
    site.follow("mount", "Run PocketBase with a standby");
    let balancer = site.start_balancer();
    let failovers = std::env::var("WAL_FAILOVERS").map_or(20, |it| it.parse().unwrap());
    let acknowledged: Vec<String> = thread::scope(|scope| {
        let (sender, acknowledgements) = mpsc::channel();
        // Both hosts get requests at all times, so an instance that has been replaced gets some.
        let writers = [0, 1, 2, 3].map(|writer| {
            let (address, sender) = (site.addresses[writer % 2].clone(), sender.clone());
            scope.spawn(move || write_records(writer, &address, &sender))
        });
        let wait_for_records = |host, count| {
            acknowledgements.try_iter().for_each(drop);
            let mut seen = 0;
            wait("acknowledged records", || {
                seen += acknowledgements
                    .try_iter()
                    .filter(|it| *it == Some(host))
                    .count();
                seen >= count
            });
        };
        for round in 0..failovers {
            let (old, fault) = (round % 2, FAULTS[round % FAULTS.len()]);
            wait_for_page(balancer.address(), RECORDS);
            wait_for_records(old, 50);
            let started = Instant::now();
            fault.during(&mut site.mounts[old], || {
                wait_for_records(1 - old, 1);
                println!("{fault:?}: writes resumed after {:.2?}", started.elapsed());
            });
        }
        drop(acknowledgements);
        writers.map(|writer| writer.join().unwrap()).concat()
    });
    let stored = site.final_values("SELECT text FROM notes");
    let distinct: BTreeSet<_> = stored.iter().collect();
    assert_eq!(distinct.len(), stored.len(), "a record was stored twice");
    for text in &acknowledged {
        assert!(distinct.contains(text), "the record {text} was lost");
    }
    wal_tests::count("PocketBase failovers", failovers);
    wal_tests::count("PocketBase records", acknowledged.len());
}

/// Installs PocketBase on both hosts, with an existing database on the first.
fn install_pocketbase() -> Option<Site> {
    let setup = Setup::new("pocketbase");
    let programs = setup.path("");
    let module = format!("{POCKETBASE}@{POCKETBASE_VERSION}");
    let is_possible = Mount::is_available()
        && Nginx::is_installed()
        && setup.has(&[&["go", "version"]])
        && setup.can_reach_registry(go(&programs, &["list", "-m", &module]));
    if !is_possible {
        return None;
    }
    // PocketBase's releases are builds of this package.
    let package = format!("{POCKETBASE}/examples/base@{POCKETBASE_VERSION}");
    let mut install = go(&programs, &["install", &package]);
    install.env("GOBIN", &programs);
    setup.run(install);
    let site = Site::new(setup, &programs);
    for host in 0..2 {
        symlink(programs.join("base"), site.project(host).join("pocketbase")).unwrap();
    }
    site.run(0, "mkdir pb_migrations");
    fs::write(site.project(0).join("pb_migrations/1_notes.js"), MIGRATION).unwrap();
    site.run(0, "./pocketbase migrate up");
    // Without a superuser, the server would open a browser.
    site.run(0, "./pocketbase superuser create a@example.com 0123456789");
    Some(site)
}

/// Creates records, and returns those that were acknowledged. After each request, `progress` gets
/// the host that acknowledged it, if any. Ends when the receiver is dropped.
fn write_records(writer: usize, address: &str, progress: &Sender<Option<usize>>) -> Vec<String> {
    let client = Client::new(Duration::from_secs(60));
    let mut acknowledged = Vec::new();
    for text in (0_u64..).map(|number| format!("{writer}-{number}")) {
        let body = json!({ "text": text }).to_string();
        let response = client.post(address, RECORDS, "application/json", body.as_bytes());
        let is_acknowledged = response.is_ok_and(|response| response.status == 200);
        acknowledged.extend(is_acknowledged.then_some(text));
        if progress
            .send(is_acknowledged.then_some(writer % 2))
            .is_err()
        {
            break;
        }
        thread::sleep(Duration::from_millis(10));
    }
    acknowledged
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Terminate,
    Kill,
    Freeze,
}

const FAULTS: [Fault; 3] = [Fault::Terminate, Fault::Kill, Fault::Freeze];

impl Fault {
    /// Keeps the holder out of service during `failover`, and then brings it back as a standby.
    fn during(self, holder: &mut Mount, failover: impl FnOnce()) {
        let standbys = |mount: &Mount| mount.log_text().matches("waiting for the lease").count();
        let before = standbys(holder);
        holder.signal(match self {
            Self::Terminate => Signal::TERM,
            Self::Kill => Signal::KILL,
            Self::Freeze => Signal::STOP,
        });
        failover();
        if let Self::Freeze = self {
            holder.resume();
        } else {
            holder.wait_end();
            holder.spawn();
        }
        wait("the old holder to stand by", || standbys(holder) > before);
    }
}

/// A cluster, and the guide's hosts `app1` and `app2`.
struct Site {
    servers: Vec<Process>,
    mounts: [Mount; 2],
    addresses: [String; 2],
    cluster: ProcessCluster,
    programs: PathBuf,
    setup: Setup,
}

impl Site {
    /// The directory `programs` comes first in the hosts' `PATH`.
    fn new(setup: Setup, programs: &Path) -> Self {
        symlink(process::binary(), programs.join("wallaby")).unwrap();
        let site = Self {
            servers: Vec::new(),
            mounts: [(); 2].map(|()| Mount::prepare(&[], &[], &[])),
            addresses: [(); 2].map(|()| format!("127.0.0.1:{}", ports::reserve(1)[0])),
            cluster: ProcessCluster::start(3, &Formation::Join, &[]),
            programs: programs.to_owned(),
            setup,
        };
        (0..2).for_each(|host| fs::create_dir(site.project(host)).unwrap());
        site
    }

    fn project(&self, host: usize) -> PathBuf {
        self.mounts[host].dir().join("project")
    }

    /// A shell script that executes `line` on a host.
    fn script(&self, host: usize, line: &str) -> String {
        let mount = &self.mounts[host];
        format!(
            "export PATH='{}':\"$PATH\" WALLABY_HOST={} HOME='{}'
             unset CACHE_DIRECTORY XDG_CACHE_HOME PYTHONDONTWRITEBYTECODE; cd ~/project; exec {}",
            self.programs.display(),
            self.cluster.addresses().join(","),
            mount.dir().display(),
            line,
        )
    }

    fn run(&self, host: usize, line: &str) -> String {
        self.setup
            .run(command(&["sh", "-ec", &self.script(host, line)]))
    }

    /// The code blocks of a section of a guide, each starting with its language.
    fn blocks(&self, page: &str, title: &str) -> Vec<String> {
        let mut sections = Page::find(page).unwrap().text.split("\n## ");
        let section = sections.find(|it| it.starts_with(title)).unwrap();
        let section = section.replace("app1:8000", &self.addresses[0]);
        let section = section.replace("app2:8000", &self.addresses[1]);
        let blocks = section.split("```").skip(1).step_by(2);
        blocks.map(str::to_owned).collect()
    }

    /// Runs the commands of a section, and appends each source block to the file that it names.
    fn follow(&mut self, page: &str, title: &str) {
        for block in self.blocks(page, title) {
            let python = block.strip_prefix("python\n# ");
            if let Some(rest) = python.or_else(|| block.strip_prefix("java\n// ")) {
                let (name, text) = rest.split_once('\n').unwrap();
                for file in [0, 1].map(|host| self.project(host).join(name)) {
                    fs::write(&file, fs::read_to_string(&file).unwrap_or_default() + text).unwrap();
                }
            }
            for step in block.split("\napp").skip(1) {
                let (number, step) = step.split_once("$ ").unwrap();
                let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
                self.step(usize::from(number == "2"), line, expected.trim());
            }
        }
    }

    fn step(&mut self, host: usize, line: &str, expected: &str) {
        let Some(line) = line.strip_suffix(" &") else {
            let output = self.run(host, line);
            assert!(output.contains(expected), "{line}\n{output}");
            return;
        };
        let words = ["sh", "-ec", &self.script(host, line)];
        let mount = &mut self.mounts[host];
        if line.starts_with("wallaby mount") {
            mount.command_line = words.map(str::to_owned).into();
            mount.spawn();
            let file = line.split(' ').nth(2).unwrap();
            fs::create_dir(mount.point()).unwrap();
            symlink(Path::new("../project").join(file), mount.database()).unwrap();
            mount.wait_ready();
        } else {
            let server = Process::spawn(command(&words), &mount.log_file());
            self.servers.push(server);
        }
        mount.wait_log(expected);
    }

    fn start_balancer(&mut self) -> Nginx {
        let block = self.blocks("mount", "Add a load balancer").remove(0);
        let config = block.strip_prefix("nginx").unwrap();
        Nginx::start_with(&mut self.cluster, |address| {
            config.replace("listen 80", &format!("listen {address}"))
        })
    }

    /// Runs `program` on both hosts while the leader is killed. Each of its transactions reads the
    /// last number and stores the next, which it prints as `ticket NUMBER` and `sql` selects.
    fn issue_tickets(&mut self, program: &str, sql: &str) {
        let scripts = [0, 1].map(|host| self.script(host, program));
        let leader = self.cluster.wait_leader();
        let setup = &self.setup;
        let outputs = thread::scope(|scope| {
            // The failover may reject one commit, which ends the program.
            let scripts = scripts.map(|script| format!("({script}) || ({script})"));
            let hosts = scripts
                .map(|script| scope.spawn(move || setup.run(command(&["sh", "-c", &script]))));
            let database = self.mounts[0].connect();
            let twentieth = format!("{sql} LIMIT 1 OFFSET 19");
            wait("the first tickets", || {
                database.query_row(&twentieth, [], |_| Ok(())).is_ok()
            });
            self.cluster.kill(leader);
            hosts.map(|host| host.join().unwrap())
        });
        self.cluster.start_node(leader);
        self.cluster.wait_all_ready();
        let lines = outputs.iter().flat_map(|output| output.lines());
        let mut printed: Vec<&str> = lines
            .filter_map(|line| line.strip_prefix("ticket "))
            .collect();
        let mut stored = self.final_values(sql);
        printed.sort_unstable();
        stored.sort_unstable();
        assert_eq!(stored, printed);
        stored.dedup();
        assert_eq!(stored.len(), printed.len(), "a ticket was issued twice");
    }

    /// Checks that the nodes and the mounts have the same intact database, and queries one column.
    fn final_values(&mut self, sql: &str) -> Vec<String> {
        let snapshot = self.cluster.assert_identical();
        for mount in &self.mounts {
            mount.assert_follows(&self.cluster);
        }
        let database = self.cluster.open(&snapshot);
        let mut statement = database.prepare(sql).unwrap();
        let values = statement.query_map([], |row| row.get(0)).unwrap();
        values.map(Result::unwrap).collect()
    }
}

fn wait_for_page(address: &str, path: &str) {
    let client = Client::new(Duration::from_secs(10));
    wait(path, || {
        client.get(address, path).is_ok_and(|it| it.status == 200)
    });
}
