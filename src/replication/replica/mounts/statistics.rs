//! Makes every connection reload the planner's statistics after a program on a mount has changed
//! them. The leader must not alter a mount's pages, so that takes a commit of its own.

use std::sync::{Arc, Once};
use std::time::Duration;

use tokio::sync::Notify;

use crate::own_queries::read;
use crate::settings_leader::WRITE_TIMEOUT;
use wallaby_runtime::requests::LeaderError;
use wallaby_runtime::tasks::Tasks;
use wallaby_sql::{Program, RequestKind, Value};
use wallaby_store::write::WriteQueue;
use wallaby_store::writer_thread::watches::Watches;

/// Compares the statistics after the commits of mounts.
pub(super) struct StatisticsWatch {
    started: Once,
    committed: Arc<Notify>,
}

impl StatisticsWatch {
    pub(super) fn new() -> Self {
        Self {
            started: Once::new(),
            committed: Arc::default(),
        }
    }

    /// Starts the task when the first mount connects.
    pub(super) fn start(&self, tasks: &Tasks, watches: &Watches, writes: &Arc<WriteQueue>) {
        self.started.call_once(|| {
            let task = watch(
                Arc::clone(&self.committed),
                watches.clone(),
                Arc::clone(writes),
            );
            tasks.spawn("mount statistics", task);
        });
    }

    pub(super) fn record_commit(&self) {
        self.committed.notify_one();
    }
}

async fn watch(committed: Arc<Notify>, watches: Watches, writes: Arc<WriteQueue>) {
    let mut published = statistics(&watches).await;
    loop {
        committed.notified().await;
        tokio::time::sleep(INTERVAL).await;
        let current = statistics(&watches).await;
        if current.is_none() || current == published {
            continue;
        }
        // The writer publishes the statistics after any statement that could change them.
        let program = Program::of_sql(RequestKind::Execute, ["DELETE FROM sqlite_stat1 WHERE 0"]);
        match writes.write(program, None, WRITE_TIMEOUT).await {
            Ok(_) => published = current,
            Err(LeaderError::NotLeader) => {}
            Err(LeaderError::Rejected(_)) => committed.notify_one(),
        }
    }
}

async fn statistics(watches: &Watches) -> Option<Value> {
    let query = "SELECT group_concat(stat) FROM sqlite_stat1";
    read(watches.readers().ok()?, &[query]).await.ok()?
}

const INTERVAL: Duration = Duration::from_secs(2);
