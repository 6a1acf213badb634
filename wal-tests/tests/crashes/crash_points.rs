//! Crash recovery at every file system call of real nodes, with every way of losing unsynced data,
//! and with injected I/O errors.
//!
//! Node processes run a few scenarios while a client writes. They record every call that modifies a
//! file, including SQLite's (`wal_tests::recorder`). From the trace, `wal_tests::torn_disk` derives
//! what the disk may hold after a crash at each point. Node recovery runs on that disk image, and
//! `oracle` checks the result. Recovery is recorded too, to test crashes during recovery.
//!
//! `WAL_CRASH_POINTS` sets the number of crash points (default 4,000), and `WAL_ERROR_POINTS` the
//! number of injected I/O errors (default 20). A failing case is saved to a directory, and
//! `WAL_CRASH_IMAGE=DIRECTORY` replays it.
//!
//! Not covered here: loss or corruption of synced data, and data loss that involves several nodes
//! (see `power_cuts`).

#[path = "../../src/interposed.rs"]
mod interposed;
mod oracle;
mod saved;
mod scenario;
mod self_test;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use oracle::Expectation;
use scenario::NodeTrace;
use tokio::runtime::Runtime;
use wal_tests::recorder::{self, FailureKind, Fault};
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::torn_disk::{DiskImage, Tear, TornDisk};
use wal_tests::trace::{self, Event};
use wallaby_pages::{Directory, StartLock};

/// On average, one crash in this many is followed by further crashes during its recovery.
const DEPTH_TWO_EVERY: usize = 8;
/// Number of crash points to test in each such recovery.
const DEPTH_TWO_POINTS: usize = 3;

/// Reads a test size from an environment variable.
fn size(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |size| size.parse().unwrap())
}

/// Writes disk images to a temporary directory, recovers them and checks the result.
struct Checker {
    runtime: Runtime,
    dir: scratch::Dir,
    tried: usize,
}

/// Statistics about the tested crash points.
#[derive(Debug, Default)]
struct Counters {
    points: usize,
    during_recovery: usize,
    failed_recoveries: usize,
    by_tear: BTreeMap<String, usize>,
    checks_of_acknowledged: usize,
    redone: usize,
}

impl Checker {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        Self {
            runtime: runtime.unwrap(),
            // A memory-backed directory suffices, because the image already models the disk's
            // behaviour.
            dir: scratch::in_memory(),
            tried: 0,
        }
    }

    fn write(&mut self, image: &DiskImage) -> PathBuf {
        self.tried += 1;
        let dir = self.dir.path().join(self.tried.to_string());
        image.write_to(&dir).unwrap();
        dir
    }

    /// Recovers and checks `dir`. Every 16th image is recovered twice, to test idempotency.
    fn check(
        &self,
        dir: &Path,
        node_trace: &NodeTrace,
        expected: &Expectation,
    ) -> Result<oracle::Found, String> {
        let options = node_trace.options(dir.to_owned());
        let check = || oracle::check(&self.runtime, &options, &node_trace.hashes, expected);
        let caught = catch_unwind(AssertUnwindSafe(|| {
            let found = check()?;
            if self.tried.is_multiple_of(16) {
                let again = check().map_err(|error| format!("second recovery: {error}"))?;
                if again.last != found.last {
                    return Err(format!("first recovery {found:?}, second {again:?}"));
                }
            }
            Ok(found)
        }));
        caught.unwrap_or_else(|_| Err("recovery panicked".to_owned()))
    }

    /// Tests one crash point. On failure, saves the image and returns the error message.
    fn point(
        &mut self,
        node_trace: &NodeTrace,
        image: &DiskImage,
        expected: &Expectation,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let dir = self.write(image);
        let found = self.check(&dir, node_trace, expected);
        let result = found.map_err(|error| saved::save(node_trace, image, expected, &error));
        std::fs::remove_dir_all(&dir).unwrap();
        let found = result?;
        counters.points += 1;
        counters.checks_of_acknowledged += usize::from(expected.floor > 0);
        counters.redone += usize::from(found.last > found.recovered);
        Ok(())
    }

    /// Records a recovery, sometimes with an injected I/O error, and tests crashes during that
    /// recovery.
    fn second_crash(
        &mut self,
        node_trace: &NodeTrace,
        image: &DiskImage,
        expected: &Expectation,
        random: &mut Random,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let fault = random.chance(30).then(|| Fault {
            call: 1 + random.number_below(40),
            failure_kind: random.pick(&FailureKind::ALL),
        });
        let dir = self.write(image);
        let recording = recorder::watch(&dir, fault);
        let options = node_trace.options(dir.clone());
        let recover = || {
            self.runtime.block_on(wallaby_replica::recover_offline(
                &options.node,
                &options.database,
            ))
        };
        let close = |offline: Option<wallaby_replica::Offline>| {
            offline.iter().for_each(|offline| offline.log.close());
        };
        let recovered = catch_unwind(AssertUnwindSafe(|| recover().map(close)));
        let events = trace::decode(&recording.finish()).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        let injected = events
            .iter()
            .any(|(event, _)| matches!(event, Event::Fault { .. }));
        match recovered {
            Ok(Ok(())) => {}
            Ok(Err(_)) if injected => counters.failed_recoveries += 1,
            Ok(Err(error)) => {
                return Err(saved::save(node_trace, image, expected, &error.to_string()));
            }
            Err(_) => {
                return Err(saved::save(
                    node_trace,
                    image,
                    expected,
                    "recovery panicked",
                ));
            }
        }
        for _ in 0..DEPTH_TWO_POINTS {
            let upto = random.below(events.len() + 1);
            let mut disk = TornDisk::new(image);
            events[..upto]
                .iter()
                .for_each(|(event, _)| disk.apply(event));
            let torn = disk.crash(random.pick(&Tear::ALL), random);
            self.point(node_trace, &torn, expected, counters)?;
            counters.during_recovery += 1;
        }
        Ok(())
    }

    /// Tests this worker's share of the trace's events, with up to `rounds` crashes after each.
    fn walk(
        &mut self,
        node_trace: &NodeTrace,
        (worker, workers): (usize, usize),
        rounds: usize,
        seed: u64,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let mut disk = TornDisk::default();
        for (index, (event, length)) in node_trace.events.iter().enumerate() {
            disk.apply(event);
            if index % workers != worker || !event.changes_the_disk() {
                continue;
            }
            let mut random = Random::new(seed ^ (index as u64) << 20);
            let expected = node_trace.expected_at(*length);
            let tears = if disk.is_clean() { 1 } else { rounds };
            for round in 0..tears {
                let tear = Tear::ALL[(index + round) % Tear::ALL.len()];
                let image = disk.crash(tear, &mut random).below(&node_trace.prefix);
                let with_context = |error: String| {
                    let (name, event) = (&node_trace.name, event.brief());
                    format!("{name}, tear mode {tear:?} after event {index}, {event}: {error}")
                };
                self.point(node_trace, &image, &expected, counters)
                    .map_err(with_context)?;
                *counters.by_tear.entry(format!("{tear:?}")).or_default() += 1;
                if random.below(DEPTH_TWO_EVERY) == 0 {
                    self.second_crash(node_trace, &image, &expected, &mut random, counters)
                        .map_err(with_context)?;
                }
            }
        }
        Ok(())
    }
}

impl Counters {
    fn add(&mut self, other: Self) {
        self.points += other.points;
        self.during_recovery += other.during_recovery;
        self.failed_recoveries += other.failed_recoveries;
        self.checks_of_acknowledged += other.checks_of_acknowledged;
        self.redone += other.redone;
        for (tear, count) in other.by_tear {
            *self.by_tear.entry(tear).or_default() += count;
        }
    }
}

fn workers() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

/// Runs `work` on one thread per CPU and sums the counters.
fn on_all(work: impl Fn(usize, usize, &mut Counters) -> Result<(), String> + Sync) -> Counters {
    let total = Mutex::new(Counters::default());
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for worker in 0..workers() {
            let (total, failures, work) = (&total, &failures, &work);
            scope.spawn(move || {
                let mut counters = Counters::default();
                if let Err(failure) = work(worker, workers(), &mut counters) {
                    failures.lock().unwrap().push(failure);
                }
                total.lock().unwrap().add(counters);
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    total.into_inner().unwrap()
}

#[test]
fn crash_at_any_call_keeps_acknowledged_writes() {
    if let Some(dir) = std::env::var_os("WAL_CRASH_IMAGE") {
        let (node_trace, image, expected) = saved::load(Path::new(&dir));
        let mut checker = Checker::new();
        let result = checker.point(&node_trace, &image, &expected, &mut Counters::default());
        assert_eq!(result, Ok(()));
        return;
    }
    let seed = seed();
    let begin = Instant::now();
    let node_traces = [scenario::single_node(), scenario::multi_node()].concat();
    let recording_time = begin.elapsed();
    for node_trace in &node_traces {
        println!("{}: {} events", node_trace.name, node_trace.events.len());
    }
    let mut dirty = 0;
    for node_trace in &node_traces {
        let mut disk = TornDisk::default();
        for (event, _) in &node_trace.events {
            disk.apply(event);
            dirty += usize::from(event.changes_the_disk() && !disk.is_clean());
        }
    }
    let wanted = size("WAL_CRASH_POINTS", 4_000);
    let per_round = dirty + dirty * DEPTH_TWO_POINTS / DEPTH_TWO_EVERY;
    let rounds = wanted.div_ceil(per_round);
    let counters = on_all(|worker, workers, counters| {
        let mut checker = Checker::new();
        let mut node_traces = node_traces.iter();
        node_traces.try_for_each(|node_trace| {
            checker.walk(node_trace, (worker, workers), rounds, seed, counters)
        })
    });
    println!(
        "{} crash points, no data loss; {recording_time:.1?} recording, {:.1?} in total: {counters:?}",
        counters.points,
        begin.elapsed()
    );
    wal_tests::count("Crash points: crashes", counters.points);
    assert!(
        counters.points >= wanted * 9 / 10,
        "too few crash points tested"
    );
    assert!(counters.during_recovery > 0 && counters.failed_recoveries > 0);
    assert!(counters.checks_of_acknowledged > counters.points / 2);
}

#[test]
#[ignore = "long: cargo test-all"]
fn crash_at_sleep_or_wake_keeps_acknowledged_writes() {
    let (seed, node_trace) = (seed(), scenario::sleeping());
    // While a replica has a WAL, a crash must leave the mark that makes its node wake it.
    let (mut disk, mut wal_changes) = (TornDisk::default(), 0);
    let group = node_trace.prefix.split('/').nth(1).unwrap();
    let is_mark = |path: &String| path.starts_with("databases/unsettled/") && path.ends_with(group);
    for (event, _) in &node_trace.events {
        disk.apply(event);
        if let Event::Create { path, .. } | Event::Remove { path } = event
            && path.strip_prefix(&node_trace.prefix) == Some("db.sqlite-wal")
        {
            wal_changes += 1;
            for tear in Tear::ALL {
                let image = disk.crash(tear, &mut Random::new(seed));
                assert!(image.files.keys().any(is_mark), "{tear:?}, {wal_changes}");
            }
        }
    }
    let counters = on_all(|worker, workers, counters| {
        let rounds = Tear::ALL.len();
        Checker::new().walk(&node_trace, (worker, workers), rounds, seed, counters)
    });
    println!("{counters:?}");
    wal_tests::count("Crash points: crashes", counters.points);
    assert!(wal_changes >= 10, "{wal_changes}");
    assert!(counters.checks_of_acknowledged > counters.points / 3);
}

/// A node may reject writes after an I/O error, or carry on. Either way, acknowledged writes must
/// survive any loss of unsynced data, also while the node reopens its database. Only recovery may
/// sync a file again after a failed sync.
#[test]
#[ignore = "long: cargo test-all"]
fn io_error_keeps_acknowledged_writes() {
    let seed = seed();
    let whole = scenario::with_fault(None);
    let changes = whole.events.iter().map(|(event, _)| event);
    let changes: Vec<&Event> = changes.filter(|it| it.changes_the_disk()).collect();
    let calls = changes.len();
    let syncs = (1..).zip(&changes);
    let syncs = syncs.filter(|(_, it)| matches!(it, Event::Sync { .. } | Event::SyncDir { .. }));
    let syncs: Vec<usize> = syncs.map(|(call, _)| call).collect();
    // If the sync after a rename fails, recovery sees a file that a crash would still take away.
    let renames = (2..).zip(&changes);
    let renames = renames.filter(|(_, it)| matches!(it, Event::Rename { .. }));
    let after_renames: Vec<usize> = renames.map(|(call, _)| call).collect();
    let wanted = size("WAL_ERROR_POINTS", 20);
    let injected = Mutex::new(BTreeMap::<String, usize>::new());
    let counters = on_all(|worker, workers, counters| {
        let mut checker = Checker::new();
        for point in (worker..wanted).step_by(workers) {
            let mut random = Random::new(seed ^ (point as u64) << 32);
            // Spread the faults evenly over the scenario, starting at a random offset.
            let offset = random.below(calls.div_ceil(wanted));
            // The chosen calls are syncs, unless the run differs from the recorded one.
            let (call, failure_kind) = match point % 4 {
                0 => (random.pick(&after_renames), FailureKind::Io),
                1 => (random.pick(&syncs), FailureKind::Io),
                _ => {
                    let call = 1 + (point * calls / wanted + offset) % calls;
                    (call, random.pick(&FailureKind::ALL))
                }
            };
            let node_trace = scenario::with_fault(Some(&format!("{call} {failure_kind:?}")));
            let result = check_fault(&mut checker, &node_trace, &mut random, counters);
            let end =
                result.map_err(|error| format!("{failure_kind:?} at call {call}: {error}"))?;
            *injected.lock().unwrap().entry(end).or_default() += 1;
        }
        Ok(())
    });
    let injected = injected.into_inner().unwrap();
    println!("{wanted} I/O errors in {calls} calls, no data loss: {injected:?}, {counters:?}");
    wal_tests::count("Crash points: runs with an injected I/O error", wanted);
    assert!(
        counters.points > wanted,
        "too few injected errors were reached"
    );
    assert!(counters.during_recovery > 0, "no error caused a reopening");
}

/// A new node saves its identity, its members and its settings on three threads at once.
#[test]
fn failed_directory_sync_reaches_every_writer() {
    let dir = scratch::on_disk();
    let directory = Directory::new(dir.path());
    std::fs::write(dir.path().join("settings"), "").unwrap();
    // The first call creates the main file.
    let fault = Fault {
        call: 2,
        failure_kind: FailureKind::Io,
    };
    let recording = recorder::watch(dir.path(), Some(fault));
    StartLock::acquire(dir.path(), Duration::ZERO).unwrap_err();
    let events = trace::decode(&recording.finish()).unwrap();
    let last = &events.last().unwrap().0;
    assert!(matches!(last, Event::SyncDir { failed: true, .. }));
    assert!(directory.sync().is_err());
    Directory::new(dir.path()).sync().unwrap();
}

/// Checks the disk state after an injected I/O error. Returns a label for the outcome.
fn check_fault(
    checker: &mut Checker,
    node_trace: &NodeTrace,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<String, String> {
    let fault = node_trace.events.iter().find_map(|(event, _)| match event {
        Event::Fault { call } => Some(call.clone()),
        _ => None,
    });
    let Some(fault) = fault else {
        return Ok("not reached".to_owned());
    };
    let mut disk = TornDisk::default();
    let (mut lost, mut is_reopening) = (Vec::new(), false);
    for (index, (event, length)) in node_trace.events.iter().enumerate() {
        disk.apply(event);
        if is_reopening && event.changes_the_disk() && random.chance(25) {
            let tear = random.pick(&Tear::ALL);
            let (image, expected) = (disk.crash(tear, random), node_trace.expected_at(*length));
            checker
                .point(node_trace, &image, &expected, counters)
                .map_err(|error| format!("{fault}, {tear:?} after event {index}: {error}"))?;
            counters.during_recovery += 1;
        }
        match event {
            Event::Reopening => (lost, is_reopening) = (Vec::new(), true),
            Event::Sync { inode, failed } if lost.contains(inode) => {
                return Err(format!(
                    "{fault}: failed sync was retried (failed again: {failed})"
                ));
            }
            Event::Sync {
                inode,
                failed: true,
            } => lost.push(*inode),
            _ => {}
        }
    }
    let expected = node_trace.expected_at(u64::MAX);
    for tear in Tear::ALL {
        let image = disk.crash(tear, random);
        checker
            .point(node_trace, &image, &expected, counters)
            .map_err(|error| format!("{fault}, tear mode {tear:?}: {error}"))?;
    }
    let what = fault.split(',').next().unwrap_or_default();
    let end = if expected.ceiling == u64::MAX {
        "rejected"
    } else {
        "survived"
    };
    Ok(format!("{what} {end}"))
}
