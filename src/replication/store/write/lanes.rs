//! The waiting writes and transactions, in one lane per client.
//!
//! The client that has recently used the writer least goes next, so its wait does not depend on how
//! many requests others have queued. A batch continues with the writes of the following lanes.
//!
//! Within a lane, transactions and writes each keep their order. The writes that have waited for
//! one of the client's transactions run before its next one, so that neither kind starves.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::batch::{LockRequest, Pending, waiters_of};
use crate::write::fairness::{Usage, largest_holder};
use wallaby_runtime::auth::client::ClientKey;
use wallaby_runtime::memory::pool::Permit;
use wallaby_runtime::requests::LeaderError;

/// Requests that were submitted together, and that commit in order. A pipeline is never empty, and
/// usually has a single request.
pub(super) type Pipeline = Vec<Pending>;

#[derive(Default)]
pub(super) struct Lanes {
    /// No lane is empty.
    lanes: BTreeMap<ClientKey, Lane>,
    /// The total numbers of pipelines and transactions, including cancelled ones.
    writes: usize,
    begins: usize,
    pub(super) usage: Usage,
}

#[derive(Default)]
struct Lane {
    writes: VecDeque<Pipeline>,
    /// Each with its share of the queue's capacity and the time of its arrival.
    begins: VecDeque<(LockRequest, Permit, Instant)>,
    /// When the client's last transaction ended.
    released_at: Option<Instant>,
}

impl Lane {
    fn oldest(&self) -> Option<Instant> {
        let write = self.writes.front().map(|write| write[0].since);
        let begin = self.begins.front().map(|(.., since)| *since);
        write.into_iter().chain(begin).min()
    }

    fn bytes(&self) -> usize {
        let begins = self.begins.iter().map(|(_, permit, _)| permit.amount());
        self.writes
            .iter()
            .map(|write| bytes(write))
            .chain(begins)
            .sum()
    }

    fn is_batch_due(&self) -> bool {
        let has_waited = |write: &Pipeline| Some(write[0].since) <= self.released_at;
        self.begins.is_empty() || self.writes.front().is_some_and(has_waited)
    }
}

impl Lanes {
    pub(super) const fn writes(&self) -> usize {
        self.writes
    }

    pub(super) const fn begins(&self) -> usize {
        self.begins
    }

    /// The number of pipelines and transactions whose clients still wait.
    pub(super) fn waiting(&self) -> usize {
        let waiting = |lane: &Lane| {
            let writes = lane.writes.iter().filter(|write| !is_cancelled(write));
            let begins = lane.begins.iter().filter(|begin| !begin.0.is_cancelled());
            writes.count() + begins.count()
        };
        self.lanes.values().map(waiting).sum()
    }

    /// When the oldest request arrived, even if it has been cancelled.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.lanes.values().filter_map(Lane::oldest).min()
    }

    pub(super) fn push_write(&mut self, write: Pipeline) {
        let lane = self.lanes.entry(write[0].client).or_default();
        lane.writes.push_back(write);
        self.writes += 1;
    }

    pub(super) fn push_begin(&mut self, begin: LockRequest, permit: Permit) {
        let client = begin.client();
        let begins = &mut self.lanes.entry(client).or_default().begins;
        begins.push_back((begin, permit, Instant::now()));
        self.begins += 1;
    }

    /// Returns requests that a batch has not started to the front of their lanes.
    pub(super) fn put_back(&mut self, mut requests: Vec<Pending>) {
        while let Some(last) = requests.last() {
            let is_other = |other: &Pending| !other.waiter.is_pipelined_with(&last.waiter);
            let first = requests
                .iter()
                .rposition(is_other)
                .map_or(0, |index| index + 1);
            let lane = self.lanes.entry(last.client).or_default();
            lane.writes.push_front(requests.drain(first..).collect());
            self.writes += 1;
        }
    }

    /// Records that a transaction of `client` has had the write lock from `since` until now.
    pub(super) fn release(&mut self, client: ClientKey, since: Instant) {
        let now = Instant::now();
        self.usage.charge(client, now - since, now);
        if let Some(lane) = self.lanes.get_mut(&client) {
            lane.released_at = Some(now);
        }
    }

    /// Takes the next transaction, unless it is the turn of a batch.
    pub(super) fn take_begin(&mut self) -> Option<LockRequest> {
        while self.begins > 0 {
            let first = *self.order().first()?;
            let lane = self
                .lanes
                .get_mut(&first)
                .filter(|lane| !lane.is_batch_due())?;
            let mut begins = std::iter::from_fn(|| lane.begins.pop_front());
            let begin = begins.find(|(begin, ..)| !begin.is_cancelled());
            self.recount();
            if let Some((begin, ..)) = begin {
                return Some(begin);
            }
        }
        None
    }

    /// Takes writes up to the limits of a batch. A request that cannot share a transaction (VACUUM)
    /// forms its own batch.
    pub(super) fn take_writes(&mut self) -> Vec<Pending> {
        let mut total_bytes = 0;
        let mut requests = Vec::new();
        'lanes: for client in self.order() {
            let lane = self.lanes.entry(client).or_default();
            while let Some(write) = lane.writes.pop_front() {
                if is_cancelled(&write) {
                    continue;
                }
                total_bytes += bytes(&write);
                let is_alone = write.iter().any(|request| request.runs_alone);
                let is_full = requests.len() >= BATCH_REQUESTS_MAX || total_bytes > BATCH_BYTES_MAX;
                if !requests.is_empty() && (is_alone || is_full) {
                    lane.writes.push_front(write);
                    break 'lanes;
                }
                requests.extend(write);
                if is_alone {
                    break 'lanes;
                }
            }
            // The writes of the following lanes must not overtake this lane's transaction.
            if !lane.begins.is_empty() {
                break;
            }
        }
        self.recount();
        requests
    }

    /// Drops the cancelled requests. Cancelling does not remove a request from its lane, so such
    /// requests hold queue capacity for as long as the writer is busy.
    pub(super) fn remove_cancelled(&mut self) {
        for lane in self.lanes.values_mut() {
            lane.writes.retain(|write| !is_cancelled(write));
            lane.begins.retain(|(begin, ..)| !begin.is_cancelled());
        }
        self.recount();
    }

    /// Rejects the newest requests of the client that has the most bytes queued, to free `wanted`
    /// bytes for `newcomer`. Returns `false` if no client has to yield.
    pub(super) fn evict_bytes(
        &mut self,
        newcomer: ClientKey,
        wanted: usize,
        error: &LeaderError,
    ) -> bool {
        let Some(lane) = self.largest(Lane::bytes, newcomer, wanted) else {
            return false;
        };
        let mut freed = 0;
        while freed < wanted {
            if let Some(write) = lane.writes.pop_back() {
                freed += bytes(&write);
                waiters_of(&write).fail(error);
            } else if let Some((begin, permit, _)) = lane.begins.pop_back() {
                freed += permit.amount();
                begin.fail(error.clone());
            } else {
                break;
            }
        }
        self.recount();
        true
    }

    /// Rejects the newest transaction of the client that has the most, in favour of `newcomer`.
    pub(super) fn evict_begin(&mut self, newcomer: ClientKey, error: &LeaderError) {
        let lane = self.largest(|lane| lane.begins.len(), newcomer, 1);
        if let Some((begin, ..)) = lane.and_then(|lane| lane.begins.pop_back()) {
            begin.fail(error.clone());
            self.recount();
        }
    }

    fn largest(
        &mut self,
        held: impl Fn(&Lane) -> usize,
        newcomer: ClientKey,
        amount: usize,
    ) -> Option<&mut Lane> {
        let holdings = self
            .lanes
            .iter()
            .map(|(client, lane)| (*client, held(lane)));
        let client = largest_holder(holdings, newcomer, amount)?;
        self.lanes.get_mut(&client)
    }

    /// The waiting clients, in the order in which they are served.
    fn order(&self) -> Vec<ClientKey> {
        let mut clients: Vec<_> = self.lanes.keys().copied().collect();
        clients
            .sort_by_cached_key(|client| (self.usage.rank(*client), self.lanes[client].oldest()));
        clients
    }

    /// Restores the invariants after requests have been removed.
    fn recount(&mut self) {
        self.lanes.retain(|_, lane| lane.oldest().is_some());
        self.writes = self.lanes.values().map(|lane| lane.writes.len()).sum();
        self.begins = self.lanes.values().map(|lane| lane.begins.len()).sum();
    }
}

fn bytes(write: &[Pending]) -> usize {
    write.iter().map(|request| request.permit.amount()).sum()
}

fn is_cancelled(write: &[Pending]) -> bool {
    write[0].waiter.cancel_token.is_cancelled()
}

/// Enough for thousands of clients. SQLite executes a batch of this size in about a millisecond.
const BATCH_REQUESTS_MAX: usize = 1024;
/// Maximum request bytes per batch, which keeps its changed pages near the size of one log entry.
const BATCH_BYTES_MAX: usize = 4 << 20;
