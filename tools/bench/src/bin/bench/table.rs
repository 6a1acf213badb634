//! The result table of `bench cluster`, printed row by row as results arrive.

use bench::Measurement;
use bench::baselines::Baselines;
use serde_json::json;

/// The echo server.
pub(crate) const ECHO: &str = "HTTP echo";
/// The echo server that first persists each request on two of three disks.
pub(crate) const REPLICATED_ECHO: &str = "replicated HTTP echo";
/// The replicated server that also executes each request in plain SQLite.
pub(crate) const REPLICATED_PLAIN: &str = "replicated plain SQLite inserts";
/// The replicated plain SQLite server with transactions of 100 rows.
pub(crate) const REPLICATED_BATCH: &str = "replicated plain SQLite transactions of 100 rows";
/// The unreplicated server that reads from plain SQLite.
pub(crate) const PLAIN: &str = "reads by key from plain SQLite over HTTP";

pub(crate) struct Table {
    is_json: bool,
    baselines: Baselines,
    /// Baseline results by server and connection count.
    compared: Vec<(&'static str, usize, Measurement)>,
    rows: Vec<(&'static str, Measurement)>,
}

impl Table {
    pub(crate) fn new(is_json: bool, baselines: Baselines) -> Self {
        let (p50, p99) = baselines.sync_us;
        if is_json {
            let baselines = json!({
                "fdatasync_us": { "p50": p50, "p99": p99 },
                "sqlite_full_per_second": baselines.sqlite_full,
                "sqlite_off_per_second": baselines.sqlite_off,
                "sqlite_reads_per_second": baselines.sqlite_reads,
            });
            println!("{baselines}");
        } else {
            println!("fdatasync of 4 KiB: p50 {p50} us, p99 {p99} us");
            println!(
                "plain SQLite, one row per transaction: FULL {:.0}/s, OFF {:.0}/s",
                baselines.sqlite_full, baselines.sqlite_off
            );
            println!(
                "plain SQLite, rows read by key: {:.0}/s",
                baselines.sqlite_reads
            );
        }
        Self {
            is_json,
            baselines,
            compared: Vec::new(),
            rows: Vec::new(),
        }
    }

    /// Records and prints the result of a baseline server.
    pub(crate) fn compare(&mut self, server: &'static str, connections: usize, by: Measurement) {
        if self.is_json {
            let values = by.json();
            println!(
                "{}",
                json!({ "server": server, "connections": connections, "measured": values })
            );
        } else {
            println!("{server}, {connections:>3} connections: {}", by.line());
        }
        self.compared.push((server, connections, by));
    }

    pub(crate) fn head(&self) {
        if !self.is_json {
            println!(
                "\n| {:<36} | {:>9} | {:>8} | {:>8} | {:>21} | {:<22} |",
                "", "per s", "p50 us", "p99 us", "cpu us: leader, others", "relative to baseline"
            );
            println!("|---|---:|---:|---:|---:|---|");
        }
    }

    pub(crate) fn add(&mut self, name: &'static str, measured: Measurement) {
        if self.is_json {
            let values = measured.json();
            println!("{}", json!({ "row": name, "measured": values }));
        } else {
            let each = measured.cpu_per_request();
            let each: Vec<String> = each.iter().map(|us| format!("{us:.0}")).collect();
            let rate = measured.rate() * measured.rows as f64;
            println!(
                "| {name:<36} | {rate:>9.0} | {:>8} | {:>8} | {:>21} | {:<22} |",
                measured.latency(0.5),
                measured.latency(0.99),
                each.join(", "),
                self.compared(name, &measured)
            );
        }
        self.rows.push((name, measured));
    }

    /// Formats a result relative to the baselines that bound it.
    fn compared(&self, name: &str, measured: &Measurement) -> String {
        let of = |what: &str, whole: f64| format!("{:.2} x {what}", measured.rate() / whole);
        let by = |server: &str, connections: usize| {
            let mut compared = self.compared.iter();
            let found = compared.find(|(of, with, _)| (*of, *with) == (server, connections));
            found.map_or(f64::NAN, |(_, _, measured)| measured.rate())
        };
        let echo = |connections| by(ECHO, connections);
        let replicated = |connections| {
            let echo = measured.rate() / by(REPLICATED_ECHO, connections);
            let run = measured.rate() / by(REPLICATED_PLAIN, connections);
            format!("{echo:.2} replicated echo, {run:.2} replicated SQLite")
        };
        match name {
            "insert, 1 connection" => {
                let sync = measured.latency(0.5) as f64 / self.baselines.sync_us.0.max(1) as f64;
                format!("p50 {sync:.1} x fdatasync, {}", replicated(1))
            }
            "insert, 64 connections" => format!(
                "{}, {:.2} echo, {}",
                of("FULL", self.baselines.sqlite_full),
                measured.rate() / echo(64),
                replicated(64)
            ),
            "insert, 512 connections" => format!("{}, {}", of("echo", echo(512)), replicated(512)),
            "insert, 64, at a follower" => of("leader's", self.rate("insert, 64 connections")),
            "transactions of 100 rows, 8" => of("replicated SQLite", by(REPLICATED_BATCH, 8)),
            "read none, 64" | "read none, 64, at a follower" => {
                format!(
                    "{}, {:.2} plain",
                    of("echo", echo(64)),
                    measured.rate() / by(PLAIN, 64)
                )
            }
            "read weak, 64" | "read linearizable, 64" | "read strong, 64" => {
                of("none", self.rate("read none, 64"))
            }
            _ => String::new(),
        }
    }

    /// The requests per second of an earlier row, or 0 if that row was skipped.
    pub(crate) fn rate(&self, name: &str) -> f64 {
        let found = self.rows.iter().find(|(row, _)| *row == name);
        found.map_or(0.0, |(_, measured)| measured.rate())
    }

    pub(crate) fn memory(&self, what: &str, bytes: &[u64]) {
        if self.is_json {
            println!("{}", json!({ what: bytes }));
        } else {
            let each = bytes
                .iter()
                .map(|bytes| format!("{:.1}", *bytes as f64 / f64::from(1 << 20)));
            println!("{what}: {} MiB", each.collect::<Vec<_>>().join(", "));
        }
    }
}
