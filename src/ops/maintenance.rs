//! Periodic maintenance: the leader runs `VACUUM` and `PRAGMA optimize` as ordinary writes.
//!
//! Each node starts its own timers at startup and skips a run while it is not the leader. After a
//! leader change, the next run can therefore be early or late, but the average rate is unchanged.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use replica::Database;
use runtime::counters::NodeCounter;
use runtime::requests::SqlRequest;
use sql::{Program, RequestKind};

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
    Request(#[from] runtime::requests::RequestError),
    /// The statement failed. Carries the error message from its result.
    #[error("{0}")]
    Sql(String),
}

#[derive(Clone, Copy)]
struct Task {
    name: &'static str,
    sql: &'static str,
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
    let mut ticker = interval_at(Instant::now() + interval, interval);
    // A run that outlasts the interval must not cause a burst of catch-up runs.
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        run_if_leader(&database, task).await;
    }
}

/// Runs each enabled task once, for a database that is never open for a whole interval.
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
            tracing::info!(task = task.name, ?elapsed, "maintenance completed");
        }
        Err(error) => {
            database.counters().count(task.failed);
            tracing::warn!(task = task.name, %error, "maintenance failed");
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
    name: "VACUUM",
    sql: "VACUUM",
    done: NodeCounter::AutoVacuums,
    failed: NodeCounter::AutoVacuumsFailed,
};

const OPTIMIZE: Task = Task {
    name: "PRAGMA optimize",
    sql: "PRAGMA optimize",
    done: NodeCounter::AutoOptimizes,
    failed: NodeCounter::AutoOptimizesFailed,
};

/// Generous, because the duration of `VACUUM` grows with the size of the database.
const TIMEOUT: Duration = Duration::from_secs(3600);
