//! The *places* of `-database-max-open`: each open replica of a named database holds one.
//!
//! A group needs places on several nodes, and cannot give them up before it has a leader. Nodes
//! could thus fill their last places with groups that each wait for a place on another node. A
//! small *reserve* prevents that deadlock. Only a replica that an open peer awaits may draw on it,
//! and the next place that any replica releases refills it.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio::time::{Instant, sleep};

use crate::error::{DatabaseError, Result};
use transport::GroupId;

/// Hands out the places of one node, in the order of the requests.
pub(crate) struct Places {
    total: usize,
    free: Semaphore,
    reserve: Semaphore,
    /// The number of places that the reserve lacks.
    borrowed: AtomicUsize,
    awaited: broadcast::Sender<GroupId>,
    demand: Notify,
    /// When a replica last got a free place, or began to wait for one as the first.
    queue_moved_at: Mutex<Instant>,
}

/// The right of one replica to be open.
pub(crate) struct Place(Arc<Places>);

impl Places {
    pub(crate) fn new(total: usize) -> Arc<Self> {
        Arc::new(Self {
            total,
            free: Semaphore::new(total),
            reserve: Semaphore::new(RESERVE),
            borrowed: AtomicUsize::new(0),
            awaited: broadcast::Sender::new(ANNOUNCEMENTS_MAX),
            demand: Notify::new(),
            queue_moved_at: Mutex::new(Instant::now()),
        })
    }

    /// The number of places, without the reserve.
    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn free(&self) -> usize {
        self.free.available_permits()
    }

    /// The number of places that must be released for the waiting replicas and the reserve.
    pub(crate) fn needed(&self) -> usize {
        self.waiting() + self.borrowed.load(Relaxed)
    }

    /// The number of replicas that wait for a place.
    pub(crate) fn waiting(&self) -> usize {
        self.awaited.receiver_count()
    }

    /// For how long replicas have been waiting without any getting a free place.
    pub(crate) fn starved_for(&self) -> Duration {
        self.queue_moved_at.lock().elapsed() * u32::from(self.waiting() > 0)
    }

    /// Waits until a replica asks for a place, or [`Self::signal_demand`] is called.
    pub(crate) async fn wait_demand(&self) {
        self.demand.notified().await;
    }

    pub(crate) fn signal_demand(&self) {
        self.demand.notify_one();
    }

    /// Opens the reserve to the replica of `group`, if that is waiting now. Serves `Await`.
    pub(crate) fn mark_awaited(&self, group: GroupId) {
        let _ = self.awaited.send(group);
    }

    /// Waits for a place for as long as the queue moves. `is_awaited` opens the reserve at once.
    pub(crate) async fn take(self: &Arc<Self>, group: GroupId, is_awaited: bool) -> Result<Place> {
        if self.waiting() == 0 {
            *self.queue_moved_at.lock() = Instant::now();
        }
        let mut awaited = self.awaited.subscribe();
        self.signal_demand();
        let borrowing = async {
            while !is_awaited && awaited.recv().await != Ok(group) {}
            self.reserve.acquire().await
        };
        let stalled = async {
            let mut left = STALL_TIMEOUT;
            while !left.is_zero() {
                sleep(left).await;
                left = STALL_TIMEOUT.saturating_sub(self.starved_for());
            }
        };
        tokio::select! {
            biased;
            Ok(permit) = self.free.acquire() => {
                permit.forget();
                *self.queue_moved_at.lock() = Instant::now();
            }
            Ok(permit) = borrowing => {
                permit.forget();
                self.borrowed.fetch_add(1, Relaxed);
            }
            () = stalled => {
                return Err(DatabaseError::Unavailable(format!(
                    "{} databases are in use on this node (-database-max-open); retry later",
                    self.total
                )));
            }
        }
        Ok(Place(Arc::clone(self)))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let places = &self.0;
        match places
            .borrowed
            .fetch_update(Relaxed, Relaxed, |count| count.checked_sub(1))
        {
            Ok(_) => places.reserve.add_permits(1),
            Err(_) => places.free.add_permits(1),
        }
    }
}

/// One place suffices for progress. The second serves while a slow group holds the first.
const RESERVE: usize = 2;
/// Peers repeat their requests each second, so a waiter may miss some.
const ANNOUNCEMENTS_MAX: usize = 256;
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    /// Asks for a place while a peer awaits the group `awaited`.
    fn try_take(places: &Arc<Places>, awaited: u128) -> Option<Place> {
        let mut taking = pin!(places.take(GroupId(1), false));
        let taken = taking.as_mut().now_or_never().or_else(|| {
            places.mark_awaited(GroupId(awaited));
            taking.now_or_never()
        });
        taken.map(Result::unwrap)
    }

    #[tokio::test]
    async fn reserve_serves_only_awaited_replicas_and_is_refilled_first() {
        let places = Places::new(1);
        let first = try_take(&places, 2).unwrap();
        assert!(try_take(&places, 2).is_none());
        let borrowed = [(); RESERVE].map(|()| try_take(&places, 1).unwrap());
        assert!(try_take(&places, 1).is_none());
        assert_eq!(places.needed(), RESERVE);
        drop(first);
        assert!(try_take(&places, 2).is_none());
        assert!(try_take(&places, 1).is_some());
        drop(borrowed);
        assert_eq!((places.free(), places.needed()), (1, 0));
    }
}
