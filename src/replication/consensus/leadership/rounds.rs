//! Coalesces concurrent identical requests into rounds, such as ReadIndex leadership checks.
//!
//! Each round performs the request once for all callers that were waiting when the round began. A
//! caller that arrives later waits for the next round, because the result of the current round may
//! predate its request. If the network is slow, the next round starts while the current one is
//! still running, so that the caller waits for little more than one round trip.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;

use crate::peers::probe::Prober;
use crate::peers::quorum::{Quorum, QuorumError, Round};
use crate::raft::Raft;
use wallaby_mutants::Bug;
use wallaby_raft_log::{TypeConfig, position_of};
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::tasks::Tasks;
use wallaby_wal::Position;

/// Why this node could not confirm that it is the leader.
#[derive(Debug, thiserror::Error)]
pub enum ConfirmError {
    /// No quorum responded within this time.
    #[error("timed out after {0:?} waiting for a quorum")]
    Timeout(Duration),
    /// A quorum did not acknowledge this leadership.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// Raft gave no read index.
    #[error(transparent)]
    ReadIndex(#[from] Box<RaftError<TypeConfig, LinearizableReadError<TypeConfig>>>),
}

/// Coalesces requests of type `Q` with results of type `A`. Each distinct request has its own
/// sequence of rounds.
pub struct Rounds<Q, A>(mpsc::UnboundedSender<(Q, oneshot::Sender<A>)>);

impl<Q, A> Rounds<Q, A>
where
    Q: Clone + Eq + Hash + Send + 'static,
    A: Clone + Send + 'static,
{
    /// Returns the handle for callers, and the work that a task must run for them.
    pub fn new() -> (Self, RoundRunner<Q, A>) {
        let (sender, arriving) = mpsc::unbounded_channel();
        (Self(sender), RoundRunner(arriving))
    }

    /// Returns the result of a round that begins after this call, or `None` on timeout.
    pub async fn submit(&self, request: Q, timeout: Duration) -> Option<A> {
        let (reply, wait) = oneshot::channel();
        self.0.send((request, reply)).ok()?;
        tokio::time::timeout(timeout, wait).await.ok()?.ok()
    }
}

/// Performs the rounds that the callers of a [`Rounds`] wait for.
pub struct RoundRunner<Q, A>(mpsc::UnboundedReceiver<(Q, oneshot::Sender<A>)>);

impl<Q: Clone + Eq + Hash, A: Clone> RoundRunner<Q, A> {
    /// Runs until the handle is dropped. `submit` performs one round.
    pub async fn run<F: Future<Output = A>>(self, submit: impl Fn(Q) -> F) {
        let Self(mut arriving) = self;
        let mut queues: HashMap<Q, Queue<A>> = HashMap::new();
        let mut running = FuturesUnordered::new();
        let mut pacing = Pacing::default();
        loop {
            let due_at = queues.values().filter_map(Queue::overlap_at).min();
            tokio::select! {
                arrived = arriving.recv() => {
                    let Some(first) = arrived else { return };
                    let more = std::iter::from_fn(|| arriving.try_recv().ok());
                    for (request, waiter) in std::iter::once(first).chain(more) {
                        queues.entry(request).or_default().waiters.push(waiter);
                    }
                }
                Some((request, took)) = running.next(), if !running.is_empty() => {
                    pacing.record(took);
                    let queue = queues.get_mut(&request).expect("a running round keeps its queue");
                    queue.running -= 1;
                }
                () = async { sleep_until(due_at.unwrap_or_else(Instant::now).into()).await },
                    if due_at.is_some() => {}
            }
            queues.retain(|request, queue| {
                if let Some(waiters) = queue.begin_round(&pacing) {
                    let request = request.clone();
                    let started = Instant::now();
                    let round = submit(request.clone());
                    running.push(async move {
                        let reply = round.await;
                        for waiter in waiters {
                            // The send fails only if the caller has timed out or was cancelled.
                            let _ = waiter.send(reply.clone());
                        }
                        (request, started.elapsed())
                    });
                }
                let is_running = queue.running > 0;
                assert!(
                    is_running || queue.waiters.is_empty(),
                    "every caller gets a round"
                );
                is_running
            });
        }
    }
}

/// The rounds of one request.
struct Queue<A> {
    /// The callers that wait for the next round.
    waiters: Vec<oneshot::Sender<A>>,
    running: usize,
    /// When the next round may begin although others are still running.
    next_at: Option<Instant>,
}

impl<A> Default for Queue<A> {
    fn default() -> Self {
        Self {
            waiters: Vec::new(),
            running: 0,
            next_at: None,
        }
    }
}

impl<A> Queue<A> {
    /// When a round is due that overlaps the running ones.
    fn overlap_at(&self) -> Option<Instant> {
        self.next_at
            .filter(|_| !self.waiters.is_empty() && self.running < OVERLAP_MAX)
    }

    /// Returns the callers of the next round, if it begins now.
    fn begin_round(&mut self, pacing: &Pacing) -> Option<Vec<oneshot::Sender<A>>> {
        if self.running > 0 && self.overlap_at().is_none_or(|at| at > Instant::now()) {
            return None;
        }
        let waiters = std::mem::take(&mut self.waiters);
        if waiters.iter().all(oneshot::Sender::is_closed) {
            return None;
        }
        self.running += 1;
        self.next_at = pacing.interval().map(|interval| Instant::now() + interval);
        Some(waiters)
    }
}

/// Estimates the network's share of a round from the fastest recent one. On a local network, rounds
/// are slow only if the nodes are busy, and then more rounds would make them slower still.
#[derive(Default)]
struct Pacing {
    fastest: Option<Duration>,
}

impl Pacing {
    fn record(&mut self, took: Duration) {
        // The estimate rises by only about 1/16 per round. A few slow rounds barely affect it, but
        // it still adapts if the round trip grows for good, as when a distant node becomes the
        // leader.
        let ceiling = self
            .fastest
            .map(|fastest| fastest + fastest / 16 + Duration::from_micros(20));
        self.fastest = Some(ceiling.map_or(took, |ceiling| ceiling.min(took)));
    }

    /// The time between the starts of overlapping rounds, or `None` if they must not overlap.
    fn interval(&self) -> Option<Duration> {
        let fastest = self.fastest.filter(|fastest| *fastest >= SLOW_ROUND)?;
        Some(fastest / ROUNDS_PER_ROUND_TRIP)
    }
}

const SLOW_ROUND: Duration = Duration::from_millis(3);
/// A caller waits for at most this fraction of a round trip before its round begins.
const ROUNDS_PER_ROUND_TRIP: u32 = 16;
/// Limits the rounds while the quorum does not respond.
const OVERLAP_MAX: usize = 32;

/// The ReadIndex rounds in which a quorum confirms that this node is the leader.
pub(crate) type Confirmations = Rounds<(), Option<Position>>;

impl Confirmations {
    /// Starts the ReadIndex rounds, each with the given timeout.
    pub(crate) fn of(
        tasks: &Tasks,
        raft: Raft,
        prober: Prober,
        timeout: Duration,
        counters: Arc<Counters<NodeCounter>>,
    ) -> Self {
        let (rounds, runner) = Self::new();
        let prober = Arc::new(prober);
        let round = move |()| {
            let raft = raft.clone();
            let prober = Arc::clone(&prober);
            let counters = Arc::clone(&counters);
            async move {
                counters.count(NodeCounter::ReadIndexRounds);
                let confirmed = probed(&raft, &prober, timeout).await;
                let unconfirmed =
                    |error: &ConfirmError| tracing::debug!(%error, "failed to confirm leadership");
                confirmed.inspect_err(unconfirmed).ok()
            }
        };
        tasks.spawn("confirm leadership", runner.run(round));
        rounds
    }

    /// Returns the read index and the confirmed leadership for a linearizable read that starts now,
    /// or `None` if leadership could not be confirmed in time.
    pub(crate) async fn confirm(&self, timeout: Duration) -> Option<Position> {
        self.submit((), timeout).await?
    }
}

/// Like [`confirmed`], but sends heartbeats to all members only if probing fails.
async fn probed(raft: &Raft, prober: &Prober, timeout: Duration) -> Result<Position, ConfirmError> {
    let probing = async {
        // `LeaseRead` is used only to obtain the read index without sending heartbeats. The probe
        // below confirms the leadership, so the read does not depend on the lease.
        let index = if let Some(index) = prober.quiet_index() {
            index
        } else {
            let linearizer = raft.get_read_linearizer(ReadPolicy::LeaseRead).await.ok()?;
            *linearizer.read_log_id().log_id()
        };
        let config = {
            let metrics = raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state.is_leader() && metrics.vote.leader_id == index.leader_id)
                .then(|| Arc::clone(&metrics.membership_config))?
        };
        // The probes get twice the round's timeout, so that the round times out first. If the
        // probes timed out, slow peers would trigger the fallback to heartbeats and add more load.
        let is_confirmed = prober
            .confirms(index.leader_id, config.membership(), timeout * 2)
            .await;
        is_confirmed.then(|| position_of(&index))
    };
    match tokio::time::timeout(timeout, probing).await {
        Ok(Some(position)) => Ok(position),
        Ok(None) => {
            tracing::debug!("confirming the leadership with heartbeats");
            confirmed(raft, &prober.quorum, timeout).await
        }
        Err(_) => Err(ConfirmError::Timeout(timeout)),
    }
}

/// Runs one ReadIndex round. Returns the position that must be applied before a read that starts
/// now is linearizable, which also identifies the confirmed leadership.
pub(crate) async fn confirmed(
    raft: &Raft,
    quorum: &Quorum,
    timeout: Duration,
) -> Result<Position, ConfirmError> {
    let _running = quorum.begin_round(Round::Confirmation);
    let round = async {
        let started = Instant::now();
        let linearizer = raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let index = linearizer.map_err(Box::new)?;
        let index = *index.read_log_id().log_id();
        if !wallaby_mutants::is(Bug::AcknowledgedByIndex) {
            // openraft has sent heartbeats, but may have counted replies to earlier requests as
            // their acknowledgements (see `peers::quorum`). Wait until a quorum has acknowledged a
            // request that was sent after this round began.
            quorum
                .wait_acknowledged(raft, index.leader_id, started)
                .await?;
        }
        Ok(position_of(&index))
    };
    let confirmed = tokio::time::timeout(timeout, round).await;
    confirmed.unwrap_or(Err(ConfirmError::Timeout(timeout)))
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use parking_lot::Mutex;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates rounds that finish only when the test releases them, and return their number.
    fn numbered() -> (Arc<Rounds<&'static str, usize>>, Arc<Semaphore>, Log) {
        let gate = Arc::new(Semaphore::new(0));
        let log = Log::default();
        let (rounds, runner) = Rounds::new();
        tokio::spawn({
            let gate = Arc::clone(&gate);
            let log = Arc::clone(&log);
            runner.run(move |request| {
                let gate = Arc::clone(&gate);
                let number = {
                    let mut log = log.lock();
                    log.push(request);
                    log.len()
                };
                async move {
                    gate.acquire().await.unwrap().forget();
                    number
                }
            })
        });
        (Arc::new(rounds), gate, log)
    }

    type Log = Arc<Mutex<Vec<&'static str>>>;

    async fn settle() {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn late_callers_share_next_round() {
        let (rounds, gate, log) = numbered();
        let submit = |request| {
            let rounds = Arc::clone(&rounds);
            tokio::spawn(async move { rounds.submit(request, TIMEOUT).await })
        };
        let first = submit("a");
        settle().await;
        let later: Vec<_> = (0..5).map(|_| submit("a")).collect();
        settle().await;
        assert_eq!(*log.lock(), ["a"], "the next round waits for this one");
        gate.add_permits(1);
        assert_eq!(first.await.unwrap(), Some(1));
        settle().await;
        assert_eq!(*log.lock(), ["a", "a"]);
        gate.add_permits(1);
        for waiter in later {
            assert_eq!(
                waiter.await.unwrap(),
                Some(2),
                "all waiting callers share one round"
            );
        }
        settle().await;
        assert_eq!(log.lock().len(), 2, "no round starts without a caller");
    }

    #[tokio::test]
    async fn requests_are_independent_and_cancelled_ones_skipped() {
        let (rounds, gate, log) = numbered();
        let submit = |request, timeout| {
            let rounds = Arc::clone(&rounds);
            tokio::spawn(async move { rounds.submit(request, timeout).await })
        };
        let slow = submit("slow", TIMEOUT);
        settle().await;
        let timed_out = submit("slow", Duration::ZERO);
        assert_eq!(timed_out.await.unwrap(), None);
        let other = submit("other", TIMEOUT);
        settle().await;
        assert_eq!(*log.lock(), ["slow", "other"]);
        gate.add_permits(2);
        assert_eq!(slow.await.unwrap(), Some(1));
        assert_eq!(other.await.unwrap(), Some(2));
        settle().await;
        assert_eq!(log.lock().len(), 2);
        let again = submit("slow", TIMEOUT);
        gate.add_permits(1);
        assert_eq!(again.await.unwrap(), Some(3), "a request can be repeated");
    }
}
