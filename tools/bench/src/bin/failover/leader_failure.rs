//! Measures write downtime after each kind of leader failure.
//!
//! A new client starts a write every 20 ms, alternating between the two followers, regardless of
//! earlier outcomes. The downtime of a run is the longest interval without an acknowledgement after
//! the fault. If the leader fails instantly, this is the time from the fault to the next
//! acknowledged write. During a graceful shutdown the leader keeps acknowledging writes briefly.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bench::BoxError;
use serde_json::json;
use wal_tests::checker;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::workload::{self, Attempt, CommitStatus, History};

/// The kind of leader failure.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Failure {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, followed by SIGCONT once another node is the leader.
    Pause,
    /// SIGTERM.
    Stop,
}

impl Failure {
    pub(crate) const ALL: [Self; 3] = [Self::Kill, Self::Stop, Self::Pause];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Stop => "stop",
        }
    }
}

/// Injects each kind of failure `runs` times, in rotation, and prints a table.
pub(crate) fn run(runs: usize, failures: &[Failure]) -> Result<(), BoxError> {
    println!("before: {}", super::load());
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let create = cluster
        .client()
        .execute_sql(cluster.address(0), workload::TABLE);
    let _ = create.expect_success();
    let mut history = History::default();
    let mut table: Vec<(Failure, Vec<Impact>)> = failures
        .iter()
        .map(|failure| (*failure, Vec::new()))
        .collect();
    for run in 0..runs {
        for (failure, impact) in &mut table {
            let name = format!("{}-{run}", failure.name());
            let (found, attempts) = fail_leader(&mut cluster, *failure, &name)?;
            println!("{name}: {:.0} ms", found.downtime.as_secs_f64() * 1e3);
            impact.push(found);
            history.attempts.extend(attempts);
        }
    }
    let image = cluster.assert_identical();
    checker::assert_kept(&history, &cluster.open(&image));
    cluster.assert_healthy_logs();
    print(&table);
    let written = history.count(CommitStatus::Acknowledged);
    let (rejected, unknown) = (
        history.count(CommitStatus::Rejected),
        history.count(CommitStatus::Unknown),
    );
    println!("{written} writes acknowledged and verified; {rejected} rejected, {unknown} unknown");
    println!("after: {}", super::load());
    Ok(())
}

/// The impact of one leader failure.
struct Impact {
    /// The longest interval without an acknowledgement.
    downtime: Duration,
    /// The longest time that a client waited for any response.
    longest_response: Duration,
    /// The number of writes with an unknown outcome.
    unknown: usize,
}

fn print(table: &[(Failure, Vec<Impact>)]) {
    println!("| leader | runs | median s | p90 s | max s | longest response s | unknown per run |");
    println!("|---|---|---|---|---|---|---|");
    for (failure, impact) in table {
        let mut downtimes: Vec<f64> = impact
            .iter()
            .map(|impact| impact.downtime.as_secs_f64())
            .collect();
        downtimes.sort_unstable_by(f64::total_cmp);
        let at = |percent: usize| downtimes[(downtimes.len() - 1) * percent / 100];
        let answer = impact.iter().map(|impact| impact.longest_response).max();
        let unknown: usize = impact.iter().map(|impact| impact.unknown).sum();
        println!(
            "| {} | {} | {:.3} | {:.3} | {:.3} | {:.3} | {:.1} |",
            failure.name(),
            downtimes.len(),
            at(50),
            at(90),
            at(100),
            answer.unwrap_or_default().as_secs_f64(),
            unknown as f64 / downtimes.len() as f64,
        );
    }
}

/// One write with its start and end times.
struct Probe {
    started: Instant,
    ended: Instant,
    attempt: Attempt,
}

fn fail_leader(
    cluster: &mut ProcessCluster,
    failure: Failure,
    name: &str,
) -> Result<(Impact, Vec<Attempt>), BoxError> {
    let leader = cluster.wait_leader();
    let others = (0..3).filter(|&node| node != leader);
    let addresses: Vec<String> = others
        .map(|node| cluster.address(node).to_owned())
        .collect();
    let done: Arc<Mutex<Vec<Probe>>> = Arc::default();
    let mut probes = Probes {
        name,
        addresses,
        done,
        threads: Vec::new(),
    };
    probes.run_until(WARM_UP, |_| false);
    let fault = Instant::now();
    // Only send the signal: waiting for the process to exit would stop this thread starting writes.
    match failure {
        Failure::Kill => cluster.kill(leader),
        Failure::Pause => cluster.pause(leader),
        Failure::Stop => cluster.terminate(leader),
    }
    // Only a write that started after the old leader was gone proves that there is a new leader.
    let mut gone = (failure != Failure::Stop).then(Instant::now);
    let recovered = probes.run_until(TIMEOUT, |done| {
        if gone.is_none() && cluster.has_ended(leader) {
            gone = Some(Instant::now());
        }
        let Some(gone) = gone else { return false };
        let acknowledged = |probe: &Probe| {
            probe.attempt.commit_status == CommitStatus::Acknowledged && probe.started > gone
        };
        done.iter().any(acknowledged)
    });
    if !recovered {
        return Err(format!("{name}: no write was acknowledged within {TIMEOUT:?}").into());
    }
    let end = Instant::now();
    match failure {
        Failure::Kill => cluster.start_node(leader),
        Failure::Pause => cluster.resume(leader),
        Failure::Stop => {
            let status = cluster.wait_end(leader);
            if !status.success() {
                return Err(format!("{name}: the stopped node exited with {status}").into());
            }
            cluster.start_node(leader);
        }
    }
    let probes = probes.finish();
    cluster.wait_all_ready();
    Ok((impact(&probes, fault, end), attempts(probes)))
}

fn attempts(probes: Vec<Probe>) -> Vec<Attempt> {
    probes.into_iter().map(|probe| probe.attempt).collect()
}

fn impact(probes: &[Probe], fault: Instant, end: Instant) -> Impact {
    let mut timestamps: Vec<Instant> = probes
        .iter()
        .filter(|probe| probe.attempt.commit_status == CommitStatus::Acknowledged)
        .map(|probe| probe.ended)
        .filter(|ended| *ended > fault && *ended <= end)
        .collect();
    timestamps.push(fault);
    timestamps.sort_unstable();
    let downtimes = timestamps.windows(2).map(|pair| pair[1] - pair[0]);
    let response_times = probes.iter().map(|probe| probe.ended - probe.started);
    let unknown = probes
        .iter()
        .filter(|probe| probe.attempt.commit_status == CommitStatus::Unknown);
    Impact {
        downtime: downtimes.max().unwrap_or_default(),
        longest_response: response_times.max().unwrap_or_default(),
        unknown: unknown.count(),
    }
}

/// Starts writes at a fixed interval without waiting for earlier ones.
struct Probes<'a> {
    name: &'a str,
    addresses: Vec<String>,
    done: Arc<Mutex<Vec<Probe>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Probes<'_> {
    /// Starts writes until `is_enough` accepts the completed ones (returns `true`) or `time`
    /// elapses.
    fn run_until(&mut self, time: Duration, mut is_enough: impl FnMut(&[Probe]) -> bool) -> bool {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            self.begin();
            std::thread::sleep(INTERVAL);
            if is_enough(&self.done.lock().unwrap_or_else(PoisonError::into_inner)) {
                return true;
            }
        }
        false
    }

    fn begin(&mut self) {
        let number = self.threads.len();
        let key = format!("{}-{number}", self.name);
        let address = self.addresses[number % self.addresses.len()].clone();
        let done = Arc::clone(&self.done);
        self.threads.push(std::thread::spawn(move || {
            let insert = json!([["INSERT INTO item(key, payload) VALUES(?, ?)", key, "probe"]]);
            let started = Instant::now();
            let outcome = Client::new(TIMEOUT).execute(&address, &insert);
            let ended = Instant::now();
            let commit_status = match outcome {
                Outcome::Completed(answer) if answer.error().is_none() => {
                    CommitStatus::Acknowledged
                }
                Outcome::Completed(_) | Outcome::NotCommitted(_) => CommitStatus::Rejected,
                Outcome::Unknown(_) => CommitStatus::Unknown,
            };
            let attempt = Attempt {
                request: key.clone(),
                key,
                payload: "probe".to_owned(),
                commit_status,
            };
            let probe = Probe {
                started,
                ended,
                attempt,
            };
            done.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(probe);
        }));
    }

    /// Waits for all writes to complete.
    fn finish(self) -> Vec<Probe> {
        for thread in self.threads {
            thread.join().expect("probes do not panic");
        }
        let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut done)
    }
}

const INTERVAL: Duration = Duration::from_millis(20);
/// Ensures that connections are open and writes are in flight when the leader fails.
const WARM_UP: Duration = Duration::from_millis(500);
/// The timeout for client requests and for the cluster to recover.
const TIMEOUT: Duration = Duration::from_secs(30);
