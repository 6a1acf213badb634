//! The write lock of a mount or a load: a turn of the write queue that lasts until it is returned.
//!
//! The writer thread is not blocked while the lock is held, so checkpoints continue. The lock only
//! keeps other writes from invalidating the holder's transaction, and correctness does not depend
//! on it. The writer thread rejects a mount's transaction unless it was built on the latest commit,
//! and the last step of a load unless it produces the hash of the loaded file. The fence then
//! rejects the delta if another commit comes first.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{Notify, oneshot};

use super::WriteQueue;
use super::batch::LockRequest;
use crate::writer_thread::Job;
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::client::ClientKey;
use wallaby_runtime::requests::LeaderError;

/// Keeps all other writes out until it is dropped.
pub struct SubmitLock {
    pub(crate) queue: Arc<WriteQueue>,
    /// The leader ID under which the lock was granted. The holder cannot commit under any other.
    pub leader: LeaderId,
    /// Notified once another writer waits.
    pub wanted: Arc<Notify>,
    client: ClientKey,
}

/// Receives the lock.
pub type Grantee = oneshot::Sender<Result<SubmitLock, LeaderError>>;

/// The queue's side of a [`SubmitLock`].
#[derive(Default)]
pub(super) struct SubmitTurn {
    wanted: Arc<Notify>,
    wanted_since: Option<Instant>,
    /// The import jobs that arrived while the lock was held. Imports go directly to the writer
    /// thread instead of through the lanes, so they wait here until the lock is dropped.
    postponed: Vec<Job>,
}

impl SubmitTurn {
    pub(super) fn recall(&mut self) {
        self.wanted_since.get_or_insert_with(Instant::now);
        self.wanted.notify_one();
    }
}

impl WriteQueue {
    /// Queues a request for the lock. Returns whether other writes are ahead of it.
    pub fn lock_for_submit(self: &Arc<Self>, client: ClientKey, grantee: Grantee) -> bool {
        let mut state = self.state.lock();
        // Each time a waiting mount reconnects, its previous request stays queued as cancelled.
        // Remove those requests so that they do not accumulate.
        state.lanes.remove_cancelled();
        let is_contended = state.is_scheduled;
        drop(state);
        // The limit on waiting transactions does not apply here, because the numbers of mounts and
        // loads are limited elsewhere.
        self.request_lock(LockRequest::Submit(client, grantee), usize::MAX);
        is_contended
    }

    /// Gives the current turn to `grantee`.
    pub(crate) fn grant(self: &Arc<Self>, leader: LeaderId, client: ClientKey, grantee: Grantee) {
        let mut state = self.state.lock();
        let wanted = Arc::clone(&state.submit_turn.insert(SubmitTurn::default()).wanted);
        self.schedule(state);
        // If the receiver has been dropped, the send fails and drops the `SubmitLock`, which ends
        // the turn.
        drop(grantee.send(Ok(SubmitLock {
            queue: Arc::clone(self),
            leader,
            wanted,
            client,
        })));
    }

    /// Returns the job if it can run now. Otherwise it is submitted again after the turn.
    pub(crate) fn unless_locked(&self, job: Job) -> Option<Job> {
        let mut state = self.state.lock();
        let Some(turn) = &mut state.submit_turn else {
            return Some(job);
        };
        turn.postponed.push(job);
        turn.recall();
        None
    }
}

impl Drop for SubmitLock {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        let turn = state.submit_turn.take().unwrap_or_default();
        // A mount may keep the lock while no other write needs it. Its client is charged only from
        // the time at which another write began to wait.
        let since = turn.wanted_since.unwrap_or_else(Instant::now);
        state.lanes.release(self.client, since);
        drop(state);
        for job in turn.postponed {
            self.queue.writer_thread.submit(job);
        }
        self.queue.end_turn(self.queue.state.lock());
    }
}
