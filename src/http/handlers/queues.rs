//! The write queues of all databases, which share one limit on memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use host::{DatabaseId, Host};

use crate::handlers::queue::{Queue, QueueOptions};

pub(crate) struct Queues {
    host: Host,
    options: QueueOptions,
    bytes: Arc<Semaphore>,
    /// `None` is the default database. An idle queue has only counters, which the next flush needs.
    queues: Mutex<BTreeMap<Option<DatabaseId>, Arc<Queue>>>,
}

impl Queues {
    pub(crate) fn new(host: Host, options: QueueOptions) -> Self {
        let bytes_max = host.database().config().memory.queued_writes_bytes();
        Self {
            host,
            options,
            bytes: Arc::new(Semaphore::new(bytes_max)),
            queues: Mutex::default(),
        }
    }

    /// Returns the queue of a database.
    pub(crate) fn of(&self, database: Option<DatabaseId>) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&database) {
            return Arc::clone(queue);
        }
        let catalog = self.host.databases().catalog();
        queues.retain(|uuid, queue| {
            Arc::strong_count(queue) > 1 || uuid.is_none_or(|uuid| catalog.by_uuid(uuid).is_some())
        });
        let queue = Queue::new(&self.host, database, self.options, Arc::clone(&self.bytes));
        Arc::clone(queues.entry(database).or_insert(Arc::new(queue)))
    }

    pub(crate) fn all(&self) -> Vec<Arc<Queue>> {
        self.queues.lock().values().cloned().collect()
    }

    /// Stops accepting requests and waits until all queues are drained or the deadline passes.
    pub(crate) async fn close(&self, deadline: Instant) {
        self.bytes.close();
        join_all(self.all().iter().map(|queue| queue.close(deadline))).await;
    }
}
