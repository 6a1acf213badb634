//! Periodic maintenance: the leader runs `VACUUM` and `PRAGMA optimize` as ordinary writes.
//!
//! Each node has its own timers, and skips a run while another node leads. After a leader change,
//! the next run can therefore be early or late, but the average rate is unchanged. A timer outlasts
//! restarts and sleep as the modification time of an empty file.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use wallaby_replica::Database;
use wallaby_runtime::requests::SqlRequest;
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_sql::{Program, RequestKind};

/// The interval of each maintenance task; `None` disables the task.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct MaintenanceOptions {
    /// `VACUUM`, which reclaims free space and defragments the database.
    pub vacuum: Option<Duration>,
    /// `PRAGMA optimize`, which updates the query planner's statistics.
    pub optimize: Option<Duration>,
}

/// A node's maintenance timers. Dropping this stops them, but does not cancel a running statement.
#[derive(Debug)]
pub struct Maintenance(#[expect(dead_code, reason = "held for its drop")] JoinSet<()>);

#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    #[error(transparent)]
    Request(#[from] wallaby_runtime::requests::RequestError),
    /// The statement failed. Carries the error message from its result.
    #[error("{0}")]
    Sql(String),
}

#[derive(Clone, Copy)]
struct Task {
    sql: &'static str,
    /// The file in the data directory that records the last run.
    file: &'static str,
    done: NodeCounter,
    failed: NodeCounter,
}

impl Maintenance {
    /// Starts the timers. Requires a Tokio runtime.
    #[must_use]
    pub fn start(database: &Database, options: MaintenanceOptions) -> Self {
        let mut tasks = JoinSet::new();
        for (task, interval) in [(VACUUM, options.vacuum), (OPTIMIZE, options.optimize)] {
            if let Some(interval) = interval {
                tasks.spawn(repeat(database.clone(), task, interval));
            }
        }
        Self(tasks)
    }
}

async fn repeat(database: Database, task: Task, interval: Duration) {
    let file = database.config().data_dir.join(task.file);
    let path = file.clone();
    sleep(interval.saturating_sub(blocking(move || time_since_run(&path)).await)).await;
    loop {
        // A run that is overdue when all replicas open must not be skipped by all of them.
        while !database.is_leader() && !matches!(database.monitor().leader_elsewhere(), Ok(Some(_)))
        {
            sleep(LEADER_POLL).await;
        }
        // Recorded first, so that a run that ends the process is not repeated at every start. After
        // a failure, the next start only runs the task early.
        let path = file.clone();
        drop(blocking(|| fs::write(path, [])).await);
        run_if_leader(&database, task).await;
        sleep(interval).await;
    }
}

/// The first interval begins with the replica. A time in the future counts as overdue.
fn time_since_run(file: &Path) -> Duration {
    let metadata = file
        .metadata()
        .or_else(|_| file.with_file_name("identity").metadata());
    let modified = metadata.and_then(|metadata| metadata.modified());
    modified.map_or(Duration::ZERO, |at| at.elapsed().unwrap_or(Duration::MAX))
}

/// Runs each enabled task once, for a database that may never be open for long enough.
pub(crate) async fn run_all(database: &Database, options: MaintenanceOptions) {
    for (task, interval) in [(VACUUM, options.vacuum), (OPTIMIZE, options.optimize)] {
        if interval.is_some() {
            run_if_leader(database, task).await;
        }
    }
}

async fn run_if_leader(database: &Database, task: Task) {
    if !database.is_leader() {
        return;
    }
    let started = Instant::now();
    match run(database, task.sql).await {
        Ok(()) => {
            database.counters().count(task.done);
            let elapsed = started.elapsed();
            tracing::info!(task = task.sql, ?elapsed, "maintenance completed");
        }
        Err(error) => {
            database.counters().count(task.failed);
            tracing::warn!(task = task.sql, %error, "maintenance failed");
        }
    }
}

async fn run(database: &Database, sql: &str) -> Result<(), MaintenanceError> {
    let program = Program::of_sql(RequestKind::Execute, [sql]);
    let reply = database.run(SqlRequest::new(program, TIMEOUT)).await?.reply;
    let error = reply.errors().next().map(ToString::to_string);
    error.map_or(Ok(()), |message| Err(MaintenanceError::Sql(message)))
}

const VACUUM: Task = Task {
    sql: "VACUUM",
    file: "vacuumed",
    done: NodeCounter::AutoVacuums,
    failed: NodeCounter::AutoVacuumsFailed,
};

const OPTIMIZE: Task = Task {
    sql: "PRAGMA optimize",
    file: "optimized",
    done: NodeCounter::AutoOptimizes,
    failed: NodeCounter::AutoOptimizesFailed,
};

const LEADER_POLL: Duration = Duration::from_millis(100);
/// Generous, because the duration of `VACUUM` grows with the size of the database.
const TIMEOUT: Duration = Duration::from_secs(3600);
