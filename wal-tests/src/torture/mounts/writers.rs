//! The threads that run the [ledger](super::ledger)'s transactions, through programs and over HTTP.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::ledger::{Attempt, Ledger};
use crate::client::{Client, Outcome};
use crate::mount::{Mount, is_served};
use crate::seed::Random;
use crate::sqlite_shell::SqliteShell;
use crate::workload::CommitStatus;

/// A program that opens a database file and runs statements as the `sqlite3` shell does.
#[derive(Clone, Debug)]
pub struct MountProgram {
    /// The name in the report.
    pub name: &'static str,
    /// The command line, in which `{}` stands for the file. The program must not create that file.
    pub words: Vec<String>,
}

impl MountProgram {
    /// The `sqlite3` shell itself.
    #[must_use]
    pub fn shell() -> Self {
        Self {
            name: "sqlite3",
            words: vec!["sqlite3".to_owned(), "file:{}?mode=rw".to_owned()],
        }
    }
}

/// The running threads.
pub(super) struct Writers {
    pub(super) all: Vec<Arc<Writer>>,
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

/// What the nemesis knows of one program on one mount.
#[derive(Default)]
pub(super) struct Writer {
    pub(super) mount: usize,
    /// Incremented before the mount is killed and before it restarts, so it is odd in between.
    pub(super) incarnation: AtomicU64,
    pub(super) is_writing: AtomicBool,
    pub(super) commits: AtomicU64,
    was_killed: AtomicBool,
    /// Cleared before the process is reaped, so that no signal reaches a reused ID.
    process: Mutex<Option<Pid>>,
}

impl Writer {
    /// Returns whether the program was running.
    pub(super) fn signal(&self, signal: Signal) -> bool {
        let mut process = self.process.lock().expect("a writer panicked");
        let Some(id) = *process else { return false };
        if signal == Signal::KILL {
            self.was_killed.store(true, Ordering::SeqCst);
            *process = None;
        }
        kill_process(id, signal).is_ok()
    }
}

impl Writers {
    pub(super) fn new(ledger: Arc<Ledger>) -> Self {
        Self {
            all: Vec::new(),
            ledger,
            stop: Arc::default(),
            threads: Vec::new(),
        }
    }

    pub(super) fn add_program(
        &mut self,
        program: &MountProgram,
        index: usize,
        mount: &Mount,
        random: Random,
    ) {
        let writer = Arc::new(Writer {
            mount: index,
            ..Writer::default()
        });
        self.all.push(Arc::clone(&writer));
        let mut driver = Driver {
            program: program.clone(),
            database: mount.database(),
            log_file: mount.log_file(),
            writer,
            ledger: Arc::clone(&self.ledger),
            stop: Arc::clone(&self.stop),
            random,
        };
        self.repeat(move || driver.run_process());
    }

    pub(super) fn add_http_client(&mut self, addresses: Vec<String>, mut random: Random) {
        let ledger = Arc::clone(&self.ledger);
        let client = Client::new(Duration::from_secs(5));
        self.repeat(move || {
            let mut attempt = ledger.begin("HTTP");
            let update = "UPDATE mount_counter SET n = n + 1, id = ?";
            let statements = serde_json::json!([[update, attempt.id], [APPEND]]);
            let address = &addresses[random.below(addresses.len())];
            attempt.status = Some(match client.execute(address, &statements) {
                Outcome::Completed(it) if it.error().is_none() => CommitStatus::Acknowledged,
                Outcome::Completed(_) | Outcome::NotCommitted(_) => CommitStatus::Rejected,
                Outcome::Unknown(_) => CommitStatus::Unknown,
            });
            ledger.record(attempt);
        });
    }

    fn repeat(&mut self, mut work: impl FnMut() + Send + 'static) {
        let stop = Arc::clone(&self.stop);
        self.threads.push(thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                work();
                thread::sleep(Duration::from_millis(50));
            }
        }));
    }

    /// Stops the writers after their current transactions.
    pub(super) fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a writer panicked");
        }
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for writer in &self.all {
            writer.signal(Signal::KILL);
        }
    }
}

/// The state of the thread that sends statements to one program.
struct Driver {
    program: MountProgram,
    database: PathBuf,
    log_file: PathBuf,
    writer: Arc<Writer>,
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    random: Random,
}

impl Driver {
    /// Runs the program until it or its mount is killed. It must survive every other fault.
    fn run_process(&mut self) {
        let writer = Arc::clone(&self.writer);
        let incarnation = writer.incarnation.load(Ordering::SeqCst);
        if incarnation % 2 == 1 || !is_served(&self.database) {
            return;
        }
        let (name, database) = (self.program.name, self.database.display().to_string());
        let mut command = Command::new(&self.program.words[0]);
        let arguments = self.program.words[1..].iter();
        command.args(arguments.map(|word| word.replace("{}", &database)));
        let mut shell = SqliteShell::start(command).expect("failed to start a program");
        writer.was_killed.store(false, Ordering::SeqCst);
        let id = Pid::from_raw(shell.id().cast_signed());
        *writer.process.lock().expect("the nemesis panicked") = id;
        let is_alive = || {
            !writer.was_killed.load(Ordering::SeqCst)
                && writer.incarnation.load(Ordering::SeqCst) == incarnation
        };
        let mut result = self.configure(&mut shell);
        while result.is_ok() && is_alive() && !self.stop.load(Ordering::Relaxed) {
            result = self.transact(&mut shell);
            // SQLite's busy handler is not fair, so leave gaps for the mount's other programs.
            thread::sleep(Duration::from_millis(self.random.number_below(100)));
        }
        if let Some(error) = result.err().filter(|_| is_alive()) {
            let violation = format!("{name} {} on {database}: {error}", shell.id());
            self.ledger.verdict().violations.push(violation);
        }
        writer.signal(Signal::KILL);
    }

    fn configure(&mut self, shell: &mut SqliteShell) -> Result<(), String> {
        let level = self.random.pick(&["OFF", "NORMAL", "FULL"]);
        let mapped_bytes = self.random.pick(&[0, 1 << 30]);
        run(shell, "PRAGMA busy_timeout = 60000")?;
        run(shell, "PRAGMA cache_size = 10")?;
        run(shell, &format!("PRAGMA synchronous = {level}"))?;
        run(shell, &format!("PRAGMA mmap_size = {mapped_bytes}"))?;
        run(shell, "PRAGMA busy_timeout = 500")?;
        let version = run(shell, "SELECT sqlite_version()")?;
        let mut verdict = self.ledger.verdict();
        verdict.versions.insert(self.program.name, version);
        Ok(())
    }

    /// Runs and records a transaction. Fails with an error that the mount's log does not explain.
    fn transact(&mut self, shell: &mut SqliteShell) -> Result<(), String> {
        let log_bytes = self.log_file.metadata().map_or(0, |it| it.len());
        let mut attempt = self.ledger.begin(self.program.name);
        let mut result = self.increment(shell, &mut attempt);
        self.writer.is_writing.store(false, Ordering::Relaxed);
        if let Err(error) = &result {
            if attempt.status.is_none() && error.contains("database is locked") {
                result = Ok(());
            } else if let Some(logged) = self.logged_outcome(log_bytes, shell.id()) {
                attempt.status = attempt.status.and(Some(logged));
                result = Ok(());
            }
            // SQLite may already have rolled back.
            drop(run(shell, "ROLLBACK"));
        }
        self.ledger.record(attempt);
        result
    }

    fn increment(&mut self, shell: &mut SqliteShell, attempt: &mut Attempt) -> Result<(), String> {
        let is_deferred = self.random.chance(20);
        let kind = if is_deferred { "DEFERRED" } else { "IMMEDIATE" };
        run(shell, &format!("BEGIN {kind}"))?;
        let row = run(shell, "SELECT n || ' ' || id FROM mount_counter")?;
        let fields = row.split_once(' ');
        attempt.read = fields.and_then(|(n, id)| n.parse().ok().zip(id.parse().ok()));
        let (n, id) = (attempt.read.ok_or(row)?.0 + 1, attempt.id);
        let update = format!("UPDATE mount_counter SET n = {n}, id = {id}");
        run(shell, &update)?;
        self.writer.is_writing.store(true, Ordering::Relaxed);
        if self.random.chance(10) {
            // Most sizes spill, and some need several log entries.
            let bytes = self.random.below(300_000);
            let pad = format!("UPDATE mount_padding SET bytes = randomblob({bytes})");
            run(shell, &pad)?;
        }
        run(shell, APPEND)?;
        attempt.status = Some(CommitStatus::Unknown);
        run(shell, "COMMIT")?;
        attempt.status = Some(CommitStatus::Acknowledged);
        self.writer.commits.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// The outcome of a failed commit of this process, in the mount's log after `offset`.
    fn logged_outcome(&self, offset: u64, process_id: u32) -> Option<CommitStatus> {
        let log = std::fs::read(&self.log_file).ok()?;
        let log = String::from_utf8_lossy(&log[usize::try_from(offset).ok()?..]);
        let field = format!("pid={process_id}");
        let is_own = |line: &&str| line.split(' ').any(|word| word == field);
        let has = |text| log.lines().filter(is_own).any(|line| line.contains(text));
        let rejected = has("commit rejected").then_some(CommitStatus::Rejected);
        rejected.or(has("commit outcome unknown").then_some(CommitStatus::Unknown))
    }
}

fn run(shell: &mut SqliteShell, sql: &str) -> Result<String, String> {
    shell.send(sql);
    match shell.receive() {
        Some(output) if !output.to_lowercase().contains("error") => Ok(output),
        Some(error) => Err(format!("{sql}: {error}")),
        None => Err(format!("{sql}: the program has exited")),
    }
}

const APPEND: &str = "INSERT INTO mount_ledger SELECT n, id FROM mount_counter";
