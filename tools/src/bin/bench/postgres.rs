//! A temporary PostgreSQL primary with a synchronous standby, measured with pgbench.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use check::scratch::Scratch;
use tools::BoxError;
use tools::bench::{Load, Measurement, Workload};
use wal_tests::{ports, scratch};

/// The two servers, which are stopped on drop.
pub(crate) struct Postgres {
    bin_dir: PathBuf,
    dir: scratch::Dir,
    port: u16,
    /// PostgreSQL does not run as root, so root runs it as the user `nobody`.
    is_root: bool,
}

impl Postgres {
    /// Starts the servers with default settings, which are durable, and loads pgbench's tables.
    pub(crate) fn start(bin_dir: &Path, scale: u64) -> Result<Self, BoxError> {
        let (dir, ports) = (scratch::on_disk(), ports::reserve(2));
        let is_root = dir.path().metadata()?.uid() == 0;
        if is_root {
            chown(dir.path(), Some(NOBODY), Some(NOBODY))?;
        }
        let this = Self {
            bin_dir: bin_dir.canonicalize().map_err(|error| {
                format!(
                    "{}: {error}; install PostgreSQL or set --postgres",
                    bin_dir.display()
                )
            })?,
            dir,
            port: ports[0],
            is_root,
        };
        this.run(
            "initdb",
            &[
                "--auth=trust",
                "--username=postgres",
                "--no-locale",
                "primary",
            ],
        )?;
        this.start_server("primary", ports[0])?;
        this.run(
            "pg_basebackup",
            &[
                "--pgdata=standby",
                "--write-recovery-conf",
                "--checkpoint=fast",
            ],
        )?;
        this.start_server("standby", ports[1])?;
        this.run("pgbench", &["--initialize", &format!("--scale={scale}")])?;
        if this.query("SELECT sync_state FROM pg_stat_replication")? != "sync" {
            return Err("PostgreSQL's standby is not synchronous".into());
        }
        let script = String::from_utf8(this.run("pgbench", &["--show-script=tpcb-like"])?.stderr)?;
        let pipelined = script.replace("BEGIN;", "\\startpipeline\nBEGIN;") + "\\endpipeline\n";
        // pgbench detects the scale factor only for its built-in scripts.
        let pipelined = format!("\\set scale {scale}\n{pipelined}");
        fs::write(this.dir.path().join("pipelined.sql"), pipelined)?;
        Ok(this)
    }

    fn start_server(&self, name: &str, port: u16) -> Result<Output, BoxError> {
        let options = format!("-h 127.0.0.1 -p {port} -k '' -c synchronous_standby_names='*'");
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

    /// Runs the equivalent of a TPC-B-like load with pgbench, and evaluates its transaction log.
    pub(crate) fn measure(&self, load: &Load) -> Result<Measurement, BoxError> {
        // By default pgbench does this itself, but then it also empties the history table.
        self.query("VACUUM pgbench_branches, pgbench_tellers")?;
        let script = match load.workload {
            Workload::TpcbBatch => "--file=pipelined.sql",
            _ => "--builtin=tpcb-like",
        };
        let clients = format!("--client={}", load.connections);
        let time = format!("--time={}", (load.warm_up + load.time).as_secs());
        self.run(
            "pgbench",
            &[
                script,
                &clients,
                &time,
                "--protocol=prepared",
                "--no-vacuum",
                "--log",
            ],
        )?;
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
        for name in ["standby", "primary"] {
            // The server may not have started.
            drop(self.run("pg_ctl", &["stop", "-D", name, "--mode=immediate"]));
        }
    }
}

/// Returns the start time and the latency of a transaction. A failed transaction is an error.
fn parse_log_line(line: &str) -> Result<(Duration, Duration), BoxError> {
    let fields: Vec<u64> = line.split(' ').map_while(|it| it.parse().ok()).collect();
    let [_client, _number, latency_us, _script, end_seconds, end_us] = fields[..] else {
        return Err(format!("pgbench did not log a successful transaction: {line}").into());
    };
    let end = Duration::from_secs(end_seconds) + Duration::from_micros(end_us);
    let latency = Duration::from_micros(latency_us);
    Ok((end - latency, latency))
}

const NOBODY: u32 = 65534;
