//! The load generator, which sends a workload and measures the responses.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use wal_tests::seed::Random;

use super::connection::{Connection, Endpoint};
use super::hrana::send_with_retries;
use super::measurement::Measurement;
use super::processes;
use super::workload::Workload;
use crate::BoxError;

/// The configuration of a load run.
#[derive(Clone, Debug)]
pub struct Load {
    /// The servers, across which connections are distributed evenly.
    pub endpoints: Vec<Endpoint>,
    /// The requests to send.
    pub workload: Workload,
    /// The number of connections.
    pub connections: usize,
    /// The initial period during which requests are sent but not measured.
    pub warm_up: Duration,
    /// The measured period. Every request sent during it is measured, however late its response
    /// arrives, so that slow requests at the end are not omitted. In a closed loop, every
    /// connection sends at least one measured request.
    pub time: Duration,
    /// The arrival rate of an open loop; `None`: a closed loop.
    pub rate: Option<Rate>,
    /// The number of rows in the table that is read and updated.
    pub table_rows: u64,
    /// The seed for choosing rows.
    pub seed: u64,
    /// The processes whose CPU time is measured.
    pub process_ids: Vec<u32>,
}

/// The requests per second of an open loop.
#[derive(Clone, Copy, Debug)]
pub enum Rate {
    /// Requests arrive at equal intervals.
    Fixed(f64),
    /// Requests arrive independently of each other, at random times.
    Poisson(f64),
}

/// Creates and populates the tables, opens the connections, and runs the load.
///
/// # Errors
///
/// Fails if setup or connecting fails. Later request failures are counted in the result.
pub async fn run(load: &Load) -> Result<Measurement, BoxError> {
    let first = load.endpoints.first().ok_or("no endpoint was given")?;
    let mut connection = Connection::open(first).await?;
    load.workload
        .prepare(&mut connection, load.table_rows)
        .await?;
    drop(connection);
    let mut connections = Vec::with_capacity(load.connections);
    for index in 0..load.connections {
        let endpoint = &load.endpoints[index % load.endpoints.len()];
        connections.push(Connection::open(endpoint).await?);
    }
    let load = Arc::new(load.clone());
    let begin = Instant::now();
    let tasks: Vec<_> = connections
        .into_iter()
        .enumerate()
        .map(|(index, connection)| {
            let sender = Sender {
                load: Arc::clone(&load),
                index,
                begin,
            };
            tokio::spawn(sender.run(connection))
        })
        .collect();
    sleep_until(begin + load.warm_up).await;
    let before = processes::times(&load.process_ids);
    let mut sum = Measurement::new(load.workload.rows(), load.time);
    for task in tasks {
        sum.add(task.await?);
    }
    let after = processes::times(&load.process_ids);
    let times = after.into_iter().zip(before);
    sum.cpu_times = times
        .map(|(after, before)| after.saturating_sub(before))
        .collect();
    Ok(sum)
}

/// Sends the requests of one connection.
struct Sender {
    load: Arc<Load>,
    index: usize,
    begin: Instant,
}

impl Sender {
    async fn run(self, mut connection: Connection) -> Measurement {
        let load = &self.load;
        let mut random = Random::new(load.seed.wrapping_add(self.index as u64));
        let mut measured = Measurement::new(load.workload.rows(), load.time);
        let measure_from = self.begin + load.warm_up;
        let end = measure_from + load.time;
        let mut schedule = load.rate.map(|rate| self.schedule(rate));
        let mut is_any_measured = false;
        loop {
            let due = schedule.as_mut().and_then(Iterator::next);
            let is_late = is_any_measured && Instant::now() >= end;
            if is_late || due.is_some_and(|due| due >= end) {
                break;
            }
            if let Some(due) = due {
                sleep_until(due).await;
            }
            if let databases @ 1.. = load.endpoints[0].databases {
                connection.prefix = format!("/d/db{}", random.below(databases));
            }
            let requests = load.workload.next(&mut random, load.table_rows);
            // In an open loop, latency includes any send delay, to avoid coordinated omission.
            let start = due.unwrap_or_else(Instant::now);
            let response = timeout(TIMEOUT, send_with_retries(&mut connection, &requests)).await;
            let now = Instant::now();
            let response =
                response.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into()));
            let is_broken = response.is_err();
            if start >= measure_from {
                is_any_measured = true;
                match response {
                    Ok(conflicts) => {
                        measured.conflicts += conflicts;
                        measured.record_success(now - measure_from, now - start);
                    }
                    Err(error) => measured.record_failure(error.to_string()),
                }
            } else if !is_broken {
                measured.warm_up_successes += 1;
            }
            if is_broken && !self.reconnect(&mut connection).await {
                break;
            }
        }
        measured
    }

    /// The scheduled times of this connection's requests. All connections compute the same
    /// arrivals and take them in turn, so that a request rarely waits for its connection.
    fn schedule(&self, rate: Rate) -> impl Iterator<Item = Instant> + Send + use<> {
        let mut random = Random::new(self.load.seed).fork();
        let arrivals = std::iter::successors(Some(self.begin), move |previous| {
            let seconds = match rate {
                Rate::Fixed(rate) => 1.0 / rate.max(1e-3),
                Rate::Poisson(rate) => {
                    let uniform = (random.bits() as f64 + 1.0) / u64::MAX as f64;
                    uniform.ln().abs() / rate.max(1e-3)
                }
            };
            Some(*previous + Duration::from_secs_f64(seconds))
        });
        arrivals.skip(self.index).step_by(self.load.connections)
    }

    /// Replaces the connection, which after a failure may be closed or in the middle of a response.
    async fn reconnect(&self, connection: &mut Connection) -> bool {
        let endpoints = &self.load.endpoints;
        match Connection::open(&endpoints[self.index % endpoints.len()]).await {
            Ok(fresh) => {
                *connection = fresh;
                true
            }
            Err(_) => false,
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
