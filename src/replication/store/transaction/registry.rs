//! The registry of the interactive transactions that a node holds, and of recently ended ones.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::transaction::{Ending, HELD_MEMORY, Location, Transaction, lost, revoked, timed_out};
use crate::write::fairness::largest_holder;
use wallaby_runtime::auth::client::ClientKey;
use wallaby_runtime::memory::pool::Share;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::session::{TransactionId, TransactionLimits, TransactionOwner};
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_sql::{ErrorCode, HeldReader};

/// The transactions of one node.
pub struct Transactions {
    /// The limits on their number, age and idle time.
    pub limits: TransactionLimits,
    counters: Arc<Counters<NodeCounter>>,
    state: Mutex<State>,
    inserted: Notify,
    /// One permit for each read connection that transactions may hold.
    reader_slots: Arc<Semaphore>,
    /// One permit for each request that may wait for such a slot.
    reader_waiters: Semaphore,
    /// What the idle readers hold of SQLite's heap.
    idle_heap: Share,
}

/// The right to hold a read connection between requests.
pub type ReaderSlot = OwnedSemaphorePermit;

#[derive(Default)]
struct State {
    open: HashMap<TransactionId, Arc<Transaction>>,
    /// The outcomes of recent transactions, for their clients' next requests.
    ended: HashMap<TransactionId, Ending>,
    /// The keys of `ended`, oldest first.
    ended_order: VecDeque<TransactionId>,
}

impl Transactions {
    pub(crate) fn new(
        limits: TransactionLimits,
        counters: &Arc<Counters<NodeCounter>>,
        idle_heap: Share,
    ) -> Arc<Self> {
        Arc::new(Self {
            limits,
            idle_heap,
            counters: Arc::clone(counters),
            state: Mutex::default(),
            inserted: Notify::new(),
            reader_slots: Arc::new(Semaphore::new(limits.readers_max)),
            reader_waiters: Semaphore::new(limits.waiters_max),
        })
    }

    /// Registers a new transaction, unless a duplicate of the request has just done so.
    pub fn insert(
        self: &Arc<Self>,
        id: TransactionId,
        owner: TransactionOwner,
        location: Location,
    ) -> Arc<Transaction> {
        let transaction = Arc::new(Transaction::new(id, owner, location, Arc::downgrade(self)));
        let transaction = Arc::clone(self.state.lock().open.entry(id).or_insert(transaction));
        self.inserted.notify_one();
        self.counters.count(NodeCounter::TransactionsBegun);
        transaction
    }

    pub(crate) fn remove(&self, id: TransactionId, ending: Ending) {
        self.counters.count(match &ending {
            Ending::Committed => NodeCounter::TransactionsCommitted,
            Ending::RolledBack => NodeCounter::TransactionsRolledBack,
            Ending::Aborted(_) | Ending::Unknown => NodeCounter::TransactionsAborted,
        });
        if matches!(&ending, Ending::Aborted(error) if error.code == ErrorCode::TransactionTimeout)
        {
            self.counters.count(NodeCounter::TransactionTimeouts);
        }
        let mut state = self.state.lock();
        state.open.remove(&id);
        if state.ended_order.len() >= ENDED_MAX
            && let Some(oldest) = state.ended_order.pop_front()
        {
            state.ended.remove(&oldest);
        }
        state.ended_order.push_back(id);
        state.ended.insert(id, ending);
    }

    /// Lets a transaction that has ended without any effect begin again under the same ID.
    pub fn forget(&self, id: TransactionId) {
        self.state.lock().ended.remove(&id);
    }

    /// Returns an open transaction, or else how it ended if that is still known.
    pub fn find(&self, id: TransactionId) -> Result<Arc<Transaction>, Option<Ending>> {
        let state = self.state.lock();
        let open = state.open.get(&id).cloned();
        open.ok_or_else(|| state.ended.get(&id).cloned())
    }

    /// Waits until a transaction is open, or was since the last call. Only one task may wait.
    pub async fn wait_any(&self) {
        if self.state.lock().open.is_empty() {
            self.inserted.notified().await;
        }
    }

    /// The open transactions, in no particular order.
    pub fn all(&self) -> Vec<Arc<Transaction>> {
        self.state.lock().open.values().cloned().collect()
    }

    /// The transaction that holds the write lock.
    pub fn lock_holder(&self) -> Option<Arc<Transaction>> {
        self.all()
            .into_iter()
            .find(|transaction| transaction.holds_write_lock())
    }

    /// The transactions that hold a read connection.
    pub fn readers(&self) -> Vec<Arc<Transaction>> {
        let is_reader = |location: &mut Location| matches!(location, Location::Reader(_));
        let mut readers = self.all();
        readers.retain(|reader| reader.with_location(is_reader));
        readers
    }

    /// Takes a slot that is free, and for which no request waits.
    pub fn free_reader_slot(&self) -> Option<ReaderSlot> {
        Arc::clone(&self.reader_slots).try_acquire_owned().ok()
    }

    /// Waits for a slot, in order of arrival. A request that has waited for a while may evict.
    ///
    /// # Errors
    ///
    /// `Busy` at the deadline, or if too many requests wait.
    pub async fn wait_reader_slot(
        &self,
        client: ClientKey,
        deadline: Instant,
    ) -> Result<ReaderSlot, RequestError> {
        let busy = |reason| {
            RequestError::Busy(format!(
                "too many read transactions and cursors are open on this node \
                 (--transaction-max-readers), and {reason}; try again later"
            ))
        };
        let Ok(_waiter) = self.reader_waiters.try_acquire() else {
            // Those that wait may all belong to the client that holds the slots.
            let evicted = self.evict_reader(client);
            return evicted.ok_or_else(|| busy("too many wait (--transaction-max-waiters)"));
        };
        let mut freed = pin!(Arc::clone(&self.reader_slots).acquire_owned());
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if let Ok(slot) = tokio::time::timeout(left.min(EVICT_AFTER), &mut freed).await {
                return Ok(slot.expect("the semaphore is never closed"));
            }
            if let Some(slot) = self.evict_reader(client) {
                return Ok(slot);
            }
            if left <= EVICT_AFTER {
                return Err(busy("none has ended within the timeout"));
            }
        }
    }

    /// Takes the slot of a reader that has exceeded the idle timeout, or else of the client that
    /// has the most. Neither abandoned readers nor one client can therefore block new readers.
    pub(crate) fn evict_reader(&self, newcomer: ClientKey) -> Option<ReaderSlot> {
        let evict = |reader: &Transaction, error| {
            let slot = reader.with_location(|location| match location {
                Location::Reader(reader) => reader.slot.take(),
                _ => None,
            });
            slot.inspect(|_| reader.abort(error))
        };
        let readers = self.readers();
        let idlest = readers.iter().max_by_key(|reader| reader.idle());
        if let Some(idlest) =
            idlest.filter(|reader| reader.idle() >= Some(self.limits.idle_timeout))
        {
            let reason =
                "it was idle while all read connections were in use (--transaction-max-readers)";
            return evict(idlest, timed_out(reason));
        }
        let holdings = readers.iter().map(|reader| (reader.client_key(), 1));
        let client = largest_holder(holdings, newcomer, 1)?;
        let owned = readers
            .iter()
            .filter(|reader| reader.client_key() == client);
        let victim = owned.max_by_key(|reader| reader.idle());
        let reason = "its client held most of the read connections (--transaction-max-readers)";
        evict(victim?, lost(reason))
    }

    /// Rolls back the largest idle readers while together they hold too much of SQLite's heap. A
    /// cursor with a sort holds a few MiB. Running statements are limited by the heap itself.
    pub fn limit_memory(&self) {
        let must_release = |location: &mut Location| match location {
            Location::Reader(reader) => reader
                .held
                .as_ref()
                .is_some_and(HeldReader::must_release_memory),
            _ => false,
        };
        for reader in self.all() {
            if reader.with_location(must_release) {
                reader.abort(lost(HELD_MEMORY));
            }
        }
        let bytes = |location: &mut Location| match location {
            Location::Reader(reader) => reader.held.as_ref().map(HeldReader::heap_bytes),
            _ => None,
        };
        let all = self.all().into_iter();
        let mut idle: Vec<_> = all
            .filter_map(|transaction| Some((transaction.with_location(bytes)?, transaction)))
            .collect();
        idle.sort_by_key(|(bytes, _)| *bytes);
        let bytes_max = self.idle_heap.limit() as u64;
        let mut total = 0;
        for (bytes, reader) in idle {
            total += bytes;
            if total > bytes_max {
                reader.abort(lost(
                    "open cursors and read transactions held too much memory (--memory-limit)",
                ));
            }
        }
        self.idle_heap.set(total.min(bytes_max));
    }

    /// Rolls back the readers that have been idle for `ABANDONED_AFTER`, because a requested
    /// checkpoint is blocked. Returns whether there were any.
    pub fn abort_abandoned_readers(&self) -> bool {
        let mut readers = self.readers();
        readers.retain(|reader| reader.idle() > Some(ABANDONED_AFTER));
        for reader in &readers {
            reader.abort(timed_out("it was idle and blocked a requested checkpoint"));
        }
        !readers.is_empty()
    }

    /// Rolls back the transactions that are too old or no longer permitted, and the readers that
    /// have let the WAL grow by more than `growth_bytes_max` to its current size of `wal_bytes`. A
    /// reader that has been idle for `ABANDONED_AFTER` may let the WAL grow only by a fraction of
    /// that.
    pub fn expire(&self, wal_bytes: u64, growth_bytes_max: u64) {
        let age_max = self.limits.age_max;
        let growth = |location: &mut Location| match location {
            Location::Reader(reader) => wal_bytes.saturating_sub(reader.wal_bytes),
            _ => 0,
        };
        for transaction in self.all() {
            let growth_bytes_max = if transaction.idle() > Some(ABANDONED_AFTER) {
                growth_bytes_max / ABANDONED_GROWTH_DIVISOR
            } else {
                growth_bytes_max
            };
            if !transaction.is_permitted() {
                transaction.abort(revoked());
            } else if transaction.since.elapsed() > age_max {
                let reason =
                    format!("it was open for more than {age_max:?} (--transaction-timeout)");
                transaction.abort(timed_out(&reason));
            } else if transaction.with_location(growth) > growth_bytes_max {
                transaction.abort(timed_out("its snapshot blocked checkpoints for too long"));
            }
        }
    }
}

/// Most transactions are shorter, so a burst of readers queues without rolling any back.
const EVICT_AFTER: Duration = Duration::from_secs(1);
const ABANDONED_AFTER: Duration = Duration::from_secs(30);
/// 16 MiB by default, which is four times the size that triggers a checkpoint.
const ABANDONED_GROWTH_DIVISOR: u64 = 64;
/// The number of outcomes that are retained. A request for an older one gets a less specific error.
const ENDED_MAX: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::transaction::ReadTransaction;

    #[test]
    fn reader_is_rolled_back_when_the_wal_outgrows_its_limit() {
        let idle_heap = wallaby_runtime::memory::pool::Pool::default().share();
        let transactions =
            Transactions::new(TransactionLimits::default(), &Arc::default(), idle_heap);
        let insert = |id, location| {
            let client = Ipv4Addr::LOCALHOST.into();
            let caller = None;
            transactions.insert(
                TransactionId(id),
                TransactionOwner { client, caller },
                location,
            )
        };
        let reader = |wal_bytes| {
            Location::Reader(ReadTransaction {
                held: None,
                slot: None,
                base: None,
                wal_bytes,
            })
        };
        let all = [
            insert(1, reader(100)),
            insert(2, reader(1100)),
            insert(3, Location::Writer),
        ];
        transactions.expire(1101, 1000);
        let has_ended = all
            .each_ref()
            .map(|transaction| transaction.ending().is_some());
        assert_eq!(has_ended, [true, false, false]);
        assert!(matches!(
            transactions.find(TransactionId(1)),
            Err(Some(Ending::Aborted(error))) if error.code == ErrorCode::TransactionTimeout
        ));
    }
}
