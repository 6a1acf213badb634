//! `bench changes`: measures what change data capture costs single-row inserts on three nodes.
//!
//! Each round measures every variant on a new cluster, in rotating order. Ratios are computed
//! within a round, so that a slow drift of the machine's speed cancels out.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bench::BoxError;
use bench::connection::Endpoint;
use bench::measurement::median;
use bench::{Load, Measurement, Workload, run};
use clap::{Args, value_parser};
use tokio::runtime::Runtime;
use wal_tests::cluster::{Formation, ProcessCluster};

use super::{check_failures, seconds};

#[derive(Args)]
pub(crate) struct Changes {
    /// A `wallaby` binary without change data capture, to measure as well.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Duration of each measurement, in seconds, after a warm-up of up to one second.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of measurements per variant.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
}

#[derive(Clone, Copy, PartialEq)]
enum Variant {
    Off,
    On,
    Consumed,
    Baseline,
}

const VARIANTS: [(Variant, &str); 4] = [
    (Variant::Off, "capture off"),
    (Variant::On, "capture on"),
    (Variant::Consumed, "three consumers"),
    (Variant::Baseline, "baseline binary"),
];

impl Changes {
    pub(crate) fn run(&self, runtime: &Runtime) -> Result<(), BoxError> {
        let variants = &VARIANTS[..3 + usize::from(self.baseline.is_some())];
        let (mut rates, mut cpu) = ([const { Vec::new() }; 4], [const { Vec::new() }; 4]);
        for round in 0..usize::from(self.rounds) {
            for turn in 0..variants.len() {
                let which = (round + turn) % variants.len();
                let (variant, name) = variants[which];
                let measured = self.measure(runtime, variant)?;
                eprintln!("{name:<15} {}", measured.line());
                check_failures(&measured)?;
                rates[which].push(measured.rate());
                cpu[which].push(measured.cpu_per_request().iter().sum::<f64>());
            }
        }
        println!(
            "Medians of {} rounds; ratios to capture off, with their range\n",
            self.rounds
        );
        println!("| Variant | Inserts/s | Ratio | CPU of all nodes per insert (us) | Ratio |");
        println!("|---|---|---|---|---|");
        for (which, (_, name)) in variants.iter().enumerate() {
            println!(
                "| {name} | {:.0} | {} | {:.1} | {} |",
                median(&rates[which]),
                ratio(&rates[which], &rates[0]),
                median(&cpu[which]),
                ratio(&cpu[which], &cpu[0]),
            );
        }
        Ok(())
    }

    fn measure(&self, runtime: &Runtime, variant: Variant) -> Result<Measurement, BoxError> {
        let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &[]);
        if let (Variant::Baseline, Some(binary)) = (variant, &self.baseline) {
            cluster.use_binary(binary);
        }
        cluster.start_all(&Formation::Expect);
        let leader = cluster.wait_leader();
        if matches!(variant, Variant::On | Variant::Consumed) {
            let (client, address) = (cluster.client(), cluster.address(leader));
            let response = client.post(address, "/db/changes/enable", "application/json", b"")?;
            if response.status != 200 {
                return Err(format!("failed to enable capture: {}", response.body).into());
            }
            cluster.wait_all_ready();
        }
        let delivered = Arc::new(AtomicU64::new(0));
        if variant == Variant::Consumed {
            for address in cluster.addresses() {
                consume(&address, Arc::clone(&delivered))?;
            }
        }
        let time = seconds(self.seconds)?;
        let measured = runtime.block_on(run(&Load {
            endpoints: vec![Endpoint::parse(cluster.address(leader), false, None, None)?],
            workload: Workload::Insert,
            connections: self.connections.max(1),
            warm_up: time.min(Duration::from_secs(1)),
            time,
            rate: None,
            table_rows: 0,
            seed: 1,
            process_ids: (0..3)
                .map(|turn| cluster.process_id((leader + turn) % 3))
                .collect(),
        }))?;
        if variant == Variant::Consumed {
            // Consumers that fall behind defer part of their cost until after the measurement.
            let expected = 3 * (measured.latencies.len() + measured.warm_up_successes);
            let share = delivered.load(Ordering::Relaxed) as f64 / expected as f64;
            eprintln!(
                "the consumers received {:.1} % during the load",
                share * 100.0
            );
            cluster.wait("the consumers to receive every insert", |_| match delivered
                .load(Ordering::Relaxed)
            {
                count if count >= expected => Ok(()),
                count => Err(format!("{count} of {expected}")),
            });
        }
        cluster.assert_healthy_logs();
        Ok(measured)
    }
}

/// Follows a node's feed on a thread that counts the inserts, until the node exits.
fn consume(address: &str, delivered: Arc<AtomicU64>) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    // The response to an HTTP/1.0 request has no chunk framing.
    let request = format!("GET /db/changes?from=start&follow HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    std::thread::spawn(move || {
        let (mut feed, mut line) = (BufReader::with_capacity(1 << 16, stream), Vec::new());
        while feed
            .read_until(b'\n', &mut line)
            .is_ok_and(|bytes| bytes > 0)
        {
            if line.starts_with(br#"{"op":"c""#) {
                delivered.fetch_add(1, Ordering::Relaxed);
            }
            line.clear();
        }
    });
    Ok(())
}

/// Formats the median, the minimum and the maximum of the paired ratios.
fn ratio(values: &[f64], references: &[f64]) -> String {
    let mut ratios: Vec<f64> = values.iter().zip(references).map(|(a, b)| a / b).collect();
    ratios.sort_by(f64::total_cmp);
    format!(
        "{:.2} ({:.2} to {:.2})",
        median(&ratios),
        ratios[0],
        ratios[ratios.len() - 1]
    )
}
