//! Sets up logging to stderr, one line per event, and the panic hook.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli::log_output::{self, Stderr};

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
    log_output::start();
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
        .with_target(
            wallaby_runtime::auth::audit::AUDIT_TARGET,
            LevelFilter::INFO,
        )
        .with_target("openraft", raft)
        .with_target("fuser", LevelFilter::ERROR)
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
        tracing::error!(%panic, %backtrace, "a thread panicked");
        // A panic in SQLite's allocator aborts the process right after this.
        log_output::flush();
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
