//! A minimal `wallaby serve` with fault injection, running on `wal_tests::faulty_vfs`.
//!
//! Only the flags that tests use are supported. A node that fails permanently keeps running, so
//! that a test can query the reason.
//!
//! The Unix socket `DATA-DIRECTORY.control` accepts one command line per connection:
//!
//! * A VFS fault arms that fault. The reply is "ok".
//! * `disarm` and `state` reply "triggered" or "armed".
//! * `halt` followed by a halt point stops the process at that log line (see `wal_tests::halt`).
//!   The reply is "ok". `WAL_HALT_AT` sets a halt point at startup.
//! * `panic` followed by a text makes the next thread panic that logs it. `panic` alone panics on a
//!   thread that does not belong to the node. The reply is "ok".
//! * `fail-sync` makes the next fsync fail, if `WAL_TRACE` is set. The reply is "ok".
//!
//! If `WAL_TRACE` is set, every file operation is appended to `DATA-DIRECTORY.trace`. `WAL_FAULT`
//! makes one of those operations fail (see `wal_tests::recorder`). Both need Linux.
//! `WAL_ARCHIVE` is the URL of an archive to write, and `WAL_PAGE_BYTES` the page size of a new
//! database.

#[cfg(target_os = "linux")]
#[path = "../interposed.rs"]
mod interposed;

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use wal_tests::{faulty_vfs, halt};
use wallaby_archive::{Retention, Store};
use wallaby_host::HostConfig;
use wallaby_http::HttpOptions;
use wallaby_ops::ArchiveOptions;

fn main() -> std::process::ExitCode {
    faulty_vfs::register();
    if let Some(halt) = std::env::var(halt::VARIABLE)
        .ok()
        .and_then(|text| text.parse().ok())
    {
        halt::arm(halt);
    }
    let logged: Targets = LOG_FILTER.parse().expect("invalid log filter");
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(|| halt::Log)
        .with_ansi(false);
    tracing_subscriber::registry()
        .with(lines)
        .with(logged)
        .init();
    let runtime = tokio::runtime::Runtime::new().expect("failed to start the runtime");
    match runtime.block_on(serve()) {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            // A failed write to stderr cannot be reported.
            let _ = writeln!(std::io::stderr(), "node_with_faults: {error}");
            std::process::ExitCode::FAILURE
        }
    }
}

async fn serve() -> Result<(), Box<dyn std::error::Error>> {
    let (mut options, http_addr) = options(std::env::args().skip(1))?;
    if let Ok(bytes) = std::env::var("WAL_PAGE_BYTES") {
        let page_size = wallaby_wal::PageSize::new(bytes.parse()?);
        options.database.page_size = page_size.ok_or("invalid page size")?;
    }
    #[cfg(target_os = "linux")]
    record(&options.database.data_dir)?;
    let control = options.database.data_dir.with_extension("control");
    // Remove the socket of the previous process, if any.
    let _ = std::fs::remove_file(&control);
    let control = UnixListener::bind(control)?;
    std::thread::spawn(move || {
        for stream in control.incoming().flatten() {
            // The test may disconnect without reading the reply.
            let _ = handle_control(&stream);
        }
    });
    let listener = TcpListener::bind(&http_addr).await?;
    let node = wallaby_host::Host::open(options).await?;
    node.watch_panics();
    let archive = std::env::var("WAL_ARCHIVE").ok();
    let store = archive.map(|url| Store::create(&url)).transpose()?;
    let archiver = store.map(|store| wallaby_ops::archive(node.database(), store, ARCHIVE_OPTIONS));
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async move {
        terminate.recv().await;
    };
    wallaby_http::serve(node.clone(), listener, HttpOptions::default(), stop).await?;
    if let Some(archiver) = archiver {
        archiver.stop().await;
    }
    node.close().await;
    Ok(())
}

#[cfg(target_os = "linux")]
fn record(data_dir: &std::path::Path) -> Result<(), Box<dyn std::error::Error>> {
    if std::env::var_os("WAL_TRACE").is_none() {
        return Ok(());
    }
    let trace = data_dir.with_extension("trace");
    let trace = std::fs::File::options()
        .create(true)
        .append(true)
        .open(trace)?;
    let fault = std::env::var("WAL_FAULT").ok();
    let fault = fault.map(|fault| fault.parse()).transpose()?;
    wal_tests::recorder::watch_into(data_dir, trace, fault);
    Ok(())
}

fn handle_control(mut stream: &UnixStream) -> std::io::Result<()> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    if let Some(halt) = line.strip_prefix("halt ") {
        let halt = halt.trim_end().parse().map(halt::arm);
        return stream.write_all(
            halt.map_or_else(|error| error, |()| "ok".to_owned())
                .as_bytes(),
        );
    }
    if let Some(text) = line.strip_prefix("panic ") {
        halt::arm_panic(text.trim_end());
        return stream.write_all(b"ok");
    }
    let reply = match (line.trim(), line.parse()) {
        ("panic", _) => {
            drop(std::thread::spawn(|| panic!("an injected panic")).join());
            "ok".to_owned()
        }
        #[cfg(target_os = "linux")]
        ("fail-sync", _) => {
            wal_tests::recorder::fail_next_sync();
            "ok".to_owned()
        }
        ("disarm", _) if faulty_vfs::disarm() => "armed".to_owned(),
        ("state", _) if faulty_vfs::is_armed() => "armed".to_owned(),
        ("disarm" | "state", _) => "triggered".to_owned(),
        (_, Ok(fault)) => {
            faulty_vfs::arm(fault);
            "ok".to_owned()
        }
        (_, Err(error)) => error,
    };
    stream.write_all(reply.as_bytes())
}

/// Parses `serve`, flags with their values, and the data directory.
fn options(
    mut arguments: impl Iterator<Item = String>,
) -> Result<(HostConfig, String), Box<dyn std::error::Error>> {
    let mut flags = Vec::new();
    let mut data_dir = None;
    while let Some(argument) = arguments.next() {
        if argument.starts_with('-') {
            let value = arguments.next().ok_or("missing flag value")?;
            flags.push((argument, value));
        } else if argument != "serve" {
            data_dir = Some(PathBuf::from(argument));
        }
    }
    let data_dir = data_dir.ok_or("no data directory")?;
    let mut options = HostConfig::new(data_dir, String::new(), String::new());
    // Tests inject many faults in a row.
    options.database.reopen_backoff_max = Duration::from_millis(100);
    for (flag, value) in flags {
        match flag.as_str() {
            "-node-id" => options.node.name = Some(value),
            "-http-addr" => options.node.http_adv_addr = value,
            "-raft-addr" => options.node.raft_addr = value,
            "-join" => options.database.join = value.split(',').map(str::to_owned).collect(),
            "-bootstrap-expect" => options.database.bootstrap_expect = value.parse()?,
            "-raft-heartbeat-timeout" => options.database.heartbeat = Some(parse_duration(&value)?),
            "-raft-election-timeout" => options.database.election = Some(parse_duration(&value)?),
            "-log-tail" => options.database.log_tail_bytes = value.parse()?,
            "-log-segment" => options.database.log_segment_bytes = value.parse()?,
            "-raft-snap-wal-size" => options.database.checkpoint_wal_bytes = value.parse()?,
            "-max-transaction-bytes" => options.database.transaction_bytes_max = value.parse()?,
            "-raft-non-voter" => options.database.replica = value.parse()?,
            "-entry-bytes" => options.database.entry_bytes_max = value.parse()?,
            "-spool-bytes" => options.database.spool_bytes_max = value.parse()?,
            "-reopen-backoff-max" => options.database.reopen_backoff_max = parse_duration(&value)?,
            "-database-sleep-after" => options.databases.sleep_after = parse_duration(&value)?,
            "-die-with-parent" => wallaby_platform::die_with_parent()?,
            _ => return Err(format!("unsupported flag {flag}").into()),
        }
    }
    let http_addr = options.node.http_adv_addr.clone();
    Ok((options, http_addr))
}

/// Parses a duration such as `250ms` or `1s`.
fn parse_duration(text: &str) -> Result<Duration, std::num::ParseIntError> {
    match text.strip_suffix("ms") {
        Some(millis) => Ok(Duration::from_millis(millis.parse()?)),
        None => Ok(Duration::from_secs(text.trim_end_matches('s').parse()?)),
    }
}

const ARCHIVE_OPTIONS: ArchiveOptions = ArchiveOptions {
    cluster_name: None,
    retention: Retention {
        period: Duration::from_secs(86_400),
        snapshot_interval: Duration::from_secs(86_400),
    },
    incremental_interval: Duration::from_secs(3600),
    verify_interval: None,
};

/// The log filter. Every step of a commit or a snapshot transfer is logged, so that tests can halt
/// or panic there.
const LOG_FILTER: &str = "info,openraft=off,quinn=warn,quinn_proto=warn,rustls=warn,\
    wallaby_consensus::peers::snapshot_receiver=trace,wallaby_consensus::peers::snapshot_sender=trace,\
    wallaby_store::writer_thread=trace,wallaby_store::recovery=debug,\
    wallaby_raft_log::log::store=trace,wallaby_store::apply=trace,\
    wallaby_store::commit=trace,wallaby_store::snapshot::spool=trace";
