//! A temporary PostgreSQL primary with standbys, of which one must flush, measured with pgbench.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use bench::BoxError;
use bench::orm;
use bench::{Load, Measurement, Rate, Workload};
use check::scratch::Scratch;
use wal_tests::{ports, scratch};

use super::zones::{ACCOUNTS, Delays};

/// The servers, which are stopped on drop.
pub(crate) struct Postgres {
    bin_dir: PathBuf,
    dir: scratch::Dir,
    /// The port at which clients reach the primary.
    port: u16,
    preload: PathBuf,
    standbys: Vec<String>,
    /// PostgreSQL does not run as root, so root runs it as the user `nobody`.
    is_root: bool,
}

impl Postgres {
    /// Starts the servers with default settings, which are durable, and loads the tables.
    pub(crate) fn start(
        bin_dir: &Path,
        delays: &Delays,
        standbys: usize,
    ) -> Result<Self, BoxError> {
        let (dir, ports) = (scratch::on_disk(), ports::reserve(1 + standbys));
        let is_root = dir.path().metadata()?.uid() == 0;
        if is_root {
            chown(dir.path(), Some(NOBODY), Some(NOBODY))?;
        }
        let primary = format!("127.0.0.1:{}", ports[0]);
        let standby_port = format!("--port={}", delays.node_proxy(&primary)?.port());
        let this = Self {
            bin_dir: bin_dir.canonicalize().map_err(|error| {
                format!(
                    "{}: {error}; install PostgreSQL or set --postgres",
                    bin_dir.display()
                )
            })?,
            preload: delays.build_sync_library(dir.path())?,
            dir,
            port: delays.client_proxy(&primary)?.port(),
            standbys: (1..=standbys).map(|it| format!("standby{it}")).collect(),
            is_root,
        };
        this.run(
            "initdb",
            &[
                "--auth=trust",
                "--username=postgres",
                "--no-locale",
                "--no-sync",
                "primary",
            ],
        )?;
        this.start_server("primary", ports[0])?;
        for (name, port) in this.standbys.iter().zip(&ports[1..]) {
            let arguments = [
                "-D",
                name,
                &standby_port,
                "--write-recovery-conf",
                "--checkpoint=fast",
                "--no-sync",
            ];
            this.run("pg_basebackup", &arguments)?;
            this.start_server(name, *port)?;
        }
        this.prepare()?;
        let in_quorum = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
        if this.query(in_quorum)? != standbys.to_string() {
            return Err("a standby of PostgreSQL is not synchronous".into());
        }
        Ok(this)
    }

    /// Creates the tables for the workloads of [`Self::measure`].
    fn prepare(&self) -> Result<(), BoxError> {
        self.query(&format!(
            "CREATE TABLE bench_log(id bigserial PRIMARY KEY, name text, n bigint); \
             CREATE TABLE bench_rows(id bigint PRIMARY KEY, n bigint, k bigint, name text); \
             INSERT INTO bench_rows SELECT i, i, i, 'customer number ' || i \
             FROM generate_series(1, {ACCOUNTS}) AS i"
        ))?;
        self.query(&orm::TABLES.join(";"))?;
        self.query("VACUUM ANALYZE bench_rows").map(drop)
    }

    fn start_server(&self, name: &str, port: u16) -> Result<Output, BoxError> {
        let options =
            format!("-h 127.0.0.1 -p {port} -k '' -c synchronous_standby_names='ANY 1 (*)'");
        self.run(
            "pg_ctl",
            &[
                "start",
                "-D",
                name,
                "-l",
                &format!("{name}.log"),
                "-o",
                &options,
            ],
        )
    }

    /// Runs the equivalent of a load with pgbench, and evaluates its transaction log. The
    /// arrivals of an open loop are always random.
    pub(crate) fn measure(&self, load: &Load) -> Result<Measurement, BoxError> {
        let sql = match load.workload {
            Workload::HranaInsert => INSERT.to_owned(),
            Workload::HranaRead => SELECT.to_owned(),
            Workload::Locked(orm) | Workload::Concurrent(orm) => {
                let body = orm.statements().join(";\n");
                format!(
                    "BEGIN;\n{};\nCOMMIT",
                    body.replace(":uuid", "gen_random_uuid()")
                )
            }
            other => return Err(format!("pgbench has no script for {}", other.name()).into()),
        };
        let script =
            format!("\\set a random(1, {ACCOUNTS})\n\\set b random(1, {ACCOUNTS})\n{sql};\n");
        fs::write(self.dir.path().join("script.sql"), script)?;
        let clients = format!("--client={}", load.connections);
        let time = format!("--time={}", (load.warm_up + load.time).as_secs());
        let rate = load
            .rate
            .map(|(Rate::Fixed(rate) | Rate::Poisson(rate))| format!("--rate={rate}"));
        let mut arguments = vec!["--file=script.sql", &clients, &time];
        arguments.extend(["--protocol=prepared", "--no-vacuum", "--log"]);
        arguments.extend(rate.as_deref());
        self.run("pgbench", &arguments)?;
        let mut files = fs::read_dir(self.dir.path())?.flatten();
        let log = files.find(|file| {
            file.file_name()
                .to_string_lossy()
                .starts_with("pgbench_log")
        });
        let log = log.ok_or("pgbench wrote no transaction log")?.path();
        let transactions = fs::read_to_string(&log)?
            .lines()
            .map(parse_log_line)
            .collect::<Result<Vec<_>, _>>()?;
        fs::remove_file(log)?;
        let last_start = transactions.iter().map(|(start, _)| *start).max();
        let measure_from = last_start.ok_or("pgbench ran no transaction")? - load.time;
        let mut measured = Measurement::new(1, load.time);
        for (start, latency) in transactions {
            match start.checked_sub(measure_from) {
                Some(start) => measured.record_success(start + latency, latency),
                None => measured.warm_up_successes += 1,
            }
        }
        Ok(measured)
    }

    /// Runs a statement on the primary and returns its output, with `|` between the columns.
    pub(crate) fn query(&self, sql: &str) -> Result<String, BoxError> {
        let output = self.run(
            "psql",
            &["--no-psqlrc", "--no-align", "--tuples-only", "-c", sql],
        )?;
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<Output, BoxError> {
        let dir = self.dir.path();
        let mut command = Command::new(self.bin_dir.join(program));
        command.args(arguments).current_dir(dir).env_clear();
        command.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres")]);
        command.env("LD_PRELOAD", &self.preload);
        command.env("PGPORT", self.port.to_string());
        // Lets the sweeper find the servers if this process is killed.
        Scratch {
            disk: dir.to_owned(),
            memory: dir.to_owned(),
        }
        .give(&mut command);
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        let output = command
            .output()
            .map_err(|error| format!("{program}: {error}"))?;
        if !output.status.success() {
            return Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        Ok(output)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        for name in self.standbys.iter().map(String::as_str).chain(["primary"]) {
            // The server may not have started.
            drop(self.run("pg_ctl", &["stop", "-D", name, "--mode=immediate"]));
        }
    }
}

/// Returns the start time and the latency of a transaction. A failed transaction is an error.
fn parse_log_line(line: &str) -> Result<(Duration, Duration), BoxError> {
    let fields: Vec<u64> = line.split(' ').map_while(|it| it.parse().ok()).collect();
    let [
        _client,
        _number,
        latency_us,
        _script,
        end_seconds,
        end_us,
        ..,
    ] = fields[..]
    else {
        return Err(format!("pgbench did not log a successful transaction: {line}").into());
    };
    let end = Duration::from_secs(end_seconds) + Duration::from_micros(end_us);
    let latency = Duration::from_micros(latency_us);
    Ok((end - latency, latency))
}

pub(crate) const DEBIAN_BIN_DIR: &str = "/usr/lib/postgresql/15/bin";
const INSERT: &str = "INSERT INTO bench_log(name, n) VALUES('customer number ' || :a, :a)";
const SELECT: &str = "SELECT n, name FROM bench_rows WHERE id = :a";
const NOBODY: u32 = 65534;
