//! Sets up logging to stderr, one line per event, and the panic hook.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The format of a log line.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line, with `timestamp`, `level`, `target`, `message` and the event's
    /// fields.
    Json,
}

/// The log format, and the levels that apply unless `RUST_LOG` is set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOptions {
    pub(crate) format: LogFormat,
    pub(crate) level: LevelFilter,
    /// The level for openraft.
    pub(crate) raft: LevelFilter,
}

/// Installs the global subscriber and the panic hook. Call only once.
pub(crate) fn start(options: LogOptions) {
    let LogOptions {
        format,
        level,
        raft,
    } = options;
    let noisy_level = if raft > LevelFilter::ERROR {
        raft
    } else {
        LevelFilter::OFF
    };
    // The libraries log every lost packet at `info`, and every unanswered heartbeat, vote and
    // append at `warn`: ten lines per second while a node is down. The node itself logs once when a
    // peer becomes unreachable or the leader changes.
    let default = Targets::new()
        .with_default(level)
        .with_target("openraft", raft)
        .with_targets(NOISY_TARGETS.map(|target| (target, noisy_level)))
        .with_targets(["quinn", "quinn_proto", "rustls"].map(|name| (name, LevelFilter::WARN)));
    let from_env = std::env::var("RUST_LOG").ok();
    let from_env = from_env.and_then(|targets| targets.parse::<Targets>().ok());
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(|| Stderr)
        .with_ansi(false);
    let lines = match format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry()
        .with(lines)
        .with(from_env.unwrap_or(default))
        .init();
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(%panic, %backtrace, "a thread panicked; aborting the process");
        // A leader with a dead thread could keep sending heartbeats while committing nothing.
        // Aborting lets the cluster elect a new leader.
        std::process::abort();
    }));
}

/// The openraft modules that log "core stopped" as an error for every later request, a dozen lines
/// per shutdown. These lines are redundant: the core logs any real fault itself, and the callers
/// receive the error.
const NOISY_TARGETS: [&str; 3] = [
    "openraft::core::heartbeat",
    "openraft::core::sm::handle",
    "openraft::raft",
];

/// A lossy writer for stderr. Logging must never stall or stop the node, so output is dropped if
/// the disk is full, the pipe is closed, or the reader stops reading.
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let mut stderr = io::stderr().lock();
        let gap = if IS_STUCK.load(Ordering::Relaxed) {
            DROPPED_NOTICE
        } else {
            b""
        };
        for chunk in gap.chunks(CHUNK_BYTES).chain(text.chunks(CHUNK_BYTES)) {
            if !is_writable(&stderr) || stderr.write_all(chunk).is_err() {
                break;
            }
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a chunk can be written without blocking. Waits up to `WRITE_TIMEOUT` for a slow reader,
/// but does not wait again until that reader has made progress.
fn is_writable(stderr: &impl AsFd) -> bool {
    let timeout = if IS_STUCK.load(Ordering::Relaxed) {
        Timespec::default()
    } else {
        WRITE_TIMEOUT
    };
    let mut watched = [PollFd::new(stderr, PollFlags::OUT)];
    let ready = rustix::io::retry_on_intr(|| poll(&mut watched, Some(&timeout)));
    let is_stuck = ready == Ok(0);
    IS_STUCK.store(is_stuck, Ordering::Relaxed);
    !is_stuck
}

/// Whether the last write was dropped because stderr was not being read.
static IS_STUCK: AtomicBool = AtomicBool::new(false);
/// Written when stderr becomes writable again.
const DROPPED_NOTICE: &[u8] = b"\n(log lines were dropped because stderr was not being read)\n";
/// A pipe that polls as writable accepts this many bytes without blocking (`PIPE_BUF`).
const CHUNK_BYTES: usize = 4096;
const WRITE_TIMEOUT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};
