//! Paired rounds: systems take turns, so that a change in the machine's speed affects all of them.

use std::time::Duration;

use bench::BoxError;
use bench::connection::Endpoint;
use bench::measurement::median;
use bench::{Load, Measurement, Workload};
use wal_tests::cluster::ProcessCluster;

use super::check_failures;

/// The measurements of one system for one table row.
pub(crate) struct Rounds(Vec<Measurement>);

impl Rounds {
    /// Calls `measure` with the index of each system in each round. The order rotates.
    pub(crate) fn alternate<const N: usize>(
        row: &str,
        systems: [&str; N],
        rounds: u16,
        mut measure: impl FnMut(usize) -> Result<Measurement, BoxError>,
    ) -> Result<[Self; N], BoxError> {
        let mut all = systems.map(|_| Self(Vec::new()));
        for round in 0..usize::from(rounds) {
            for system in (0..N).map(|turn| (round + turn) % N) {
                let measured = measure(system)?;
                eprintln!("{row}, {:<10} {}", systems[system], measured.line());
                check_failures(&measured)?;
                all[system].0.push(measured);
            }
        }
        Ok(all)
    }

    /// Formats the median rate.
    pub(crate) fn rate(&self) -> String {
        let rates: Vec<f64> = self.0.iter().map(Measurement::rate).collect();
        format!("{:.0}/s", median(&rates))
    }

    /// Formats the median and the range of the ratios to the same rounds of `other`.
    pub(crate) fn ratio(&self, other: &Self) -> String {
        let pairs = self.0.iter().zip(&other.0);
        let mut ratios: Vec<f64> = pairs.map(|(a, b)| a.rate() / b.rate()).collect();
        ratios.sort_by(f64::total_cmp);
        let (lowest, highest) = (ratios[0], ratios[ratios.len() - 1]);
        format!("{:.2} ({lowest:.2} to {highest:.2})", median(&ratios))
    }

    /// The median of the rounds' median latencies, in milliseconds.
    pub(crate) fn latency_ms(&self) -> f64 {
        median(&Vec::from_iter(
            self.0.iter().map(|it| it.latency(0.5) as f64 / 1e3),
        ))
    }

    /// The latencies and counts of all rounds together.
    pub(crate) fn total(&self) -> Measurement {
        let mut total = Measurement::new(1, Duration::ZERO);
        self.0.iter().for_each(|round| total.add(round.clone()));
        total
    }
}

/// The endpoint of the current leader. `user` is `name:password`.
pub(crate) fn leader(
    cluster: &mut ProcessCluster,
    user: Option<&str>,
) -> Result<Endpoint, BoxError> {
    let leader = cluster.wait_leader();
    Endpoint::parse(cluster.address(leader), false, user, None)
}

/// One client in a closed loop. The warm-up is a whole second, which is the unit of pgbench.
pub(crate) fn one_client(
    endpoint: Endpoint,
    workload: Workload,
    time: Duration,
    table_rows: u64,
) -> Load {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    Load {
        endpoints: vec![endpoint],
        workload,
        connections: 1,
        warm_up: Duration::from_secs(1),
        time,
        rate: None,
        table_rows,
        // Like pgbench, choose different rows in each run.
        seed: now.subsec_nanos().into(),
        process_ids: Vec::new(),
    }
}
