//! The write queues of all databases, which share one limit on memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use wallaby_host::{DatabaseId, Host};
use wallaby_runtime::memory::pool::Pool;

use crate::handlers::queue::{QueueOptions, QueuedWrites};

/// A database can queue this much, whatever the others have queued.
const GUARANTEED_BYTES: usize = 32 << 10;

pub(crate) struct Queues {
    host: Host,
    options: QueueOptions,
    bytes: Pool,
    /// The half of the memory that only the default database can use.
    reserved_bytes: usize,
    is_closed: Arc<AtomicBool>,
    /// `None` is the default database. An idle queue has only counters, which the next flush needs.
    queues: Mutex<BTreeMap<Option<DatabaseId>, Arc<QueuedWrites>>>,
}

impl Queues {
    pub(crate) fn new(host: Host, options: QueueOptions) -> Self {
        let bytes_max = host.database().config().memory.queued_writes_bytes();
        Self {
            host,
            options,
            bytes: Pool::new(bytes_max / 2).guaranteeing(GUARANTEED_BYTES),
            reserved_bytes: bytes_max / 2,
            is_closed: Arc::default(),
            queues: Mutex::default(),
        }
    }

    /// Returns the queue of a database.
    pub(crate) fn of(&self, database: Option<DatabaseId>) -> Arc<QueuedWrites> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&database) {
            return Arc::clone(queue);
        }
        let catalog = self.host.databases().catalog();
        queues.retain(|uuid, queue| {
            Arc::strong_count(queue) > 1 || uuid.is_none_or(|uuid| catalog.by_uuid(uuid).is_some())
        });
        let bytes = match database {
            Some(_) => self.bytes.share(),
            None => self.bytes.reserving(self.reserved_bytes).share(),
        };
        let is_closed = Arc::clone(&self.is_closed);
        let queue = QueuedWrites::new(&self.host, database, self.options, bytes, is_closed);
        Arc::clone(queues.entry(database).or_insert(Arc::new(queue)))
    }

    pub(crate) fn all(&self) -> Vec<Arc<QueuedWrites>> {
        self.queues.lock().values().cloned().collect()
    }

    /// Stops accepting requests and waits until all queues are drained or the deadline passes.
    pub(crate) async fn close(&self, deadline: Instant) {
        self.is_closed.store(true, Ordering::Release);
        join_all(self.all().iter().map(|queue| queue.close(deadline))).await;
    }
}
