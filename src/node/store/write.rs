//! The write path on the leader: requests queue up, and a group at a time is executed and proposed.
//!
//! One group is in flight at a time; while it waits for the quorum, the next one fills. That is
//! group commit: one SQLite transaction, one log entry, one fsync and one round trip for everything
//! that arrived meanwhile, and for what arrives while it is held (see [`Gathering`]). The owner
//! thread takes its groups from the queue itself, and answers itself: each thread in between would
//! have to be woken, and that is what a small write costs.
//!
//! What is taken at once may be slow: then the writer makes several groups of it, each bounded in
//! time (see [`Writer`]), so that nobody waits long for those behind him.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{Semaphore, oneshot};

use super::clients::{Clients, Waiter, answer, deliver, doubtful};
use super::flight::Discard;
use super::gathering::Gathering;
use super::owner::{GroupEnd, Groups, Job, Load, LoadKind, Owner, RunGroup};
use super::proposer::Ticket;
use super::receipts::{Past, Receipts};
use super::stages::{Stage, Stages};
use crate::api::NotLed;
use crate::api::under_way;
use crate::api::write_key::WriteKey;
use crate::api::{Refusal, Served, WriteRequest};
use mutants::{self, Bug};
use raft::LeaderId;
use sql::{Interest, Reply, Request, SqlCommit, Writer};
use transport::BoxFuture;

/// Requests that wait for their group, which they do not leave: mostly one.
struct QueuedWrite {
    requests: Vec<Request>,
    bytes: usize,
    /// In all of them together.
    interest: Interest,
    /// One for each request.
    waiters: Vec<Waiter>,
}

/// Whether this node leads, as its cluster knows it.
pub(crate) trait Leadership: Send + Sync {
    /// The leadership under which this node may execute.
    fn leading(&self) -> Option<LeaderId>;

    /// Whether a quorum confirms within this time, in a round that begins now, that it leads.
    fn confirm(&self, patience: Duration) -> BoxFuture<'_, bool>;
}

/// The entrance of the write path.
pub(crate) struct WriteQueue {
    line: Mutex<WaitingWrites>,
    /// The owner thread waits here while it holds a group.
    gathered: Condvar,
    room: Arc<Semaphore>,
    owner: Arc<Owner>,
    leadership: Arc<dyn Leadership>,
    /// The longest time that an election waits for a silent leader.
    election_max: Duration,
    receipts: Arc<Receipts>,
    stages: Arc<Stages>,
}

#[derive(Default)]
struct WaitingWrites {
    writes: VecDeque<QueuedWrite>,
    /// Whether the owner thread has been told that there are some.
    is_announced: bool,
    is_closed: bool,
    gathering: Gathering,
}

impl Groups for WriteQueue {
    /// On the owner thread.
    fn run_next(self: Arc<Self>, run: &mut RunGroup<'_>) {
        self.gather();
        let begun = Instant::now();
        let (requests, waiters, answered) = self.line.lock().take_group();
        if !requests.is_empty() {
            match self.leadership.leading() {
                Some(leader) => self.run_group(leader, requests, waiters, run),
                None => answer(waiters, || Err(None)),
            }
        }
        self.stages.ended(answered, begun.elapsed());
        self.go_on(answered, begun.elapsed());
    }
}

impl WriteQueue {
    pub(crate) fn new(
        owner: &Arc<Owner>,
        leadership: Arc<dyn Leadership>,
        election_max: Duration,
        receipts: &Arc<Receipts>,
        stages: &Arc<Stages>,
    ) -> Arc<Self> {
        Arc::new(Self {
            line: Mutex::default(),
            gathered: Condvar::new(),
            room: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            owner: Arc::clone(owner),
            leadership,
            election_max,
            receipts: Arc::clone(receipts),
            stages: Arc::clone(stages),
        })
    }

    /// Takes nothing more, and gives up what waits: nothing runs it any more.
    pub(crate) fn close(&self) {
        let mut line = self.line.lock();
        line.is_closed = true;
        let writes = std::mem::take(&mut line.writes);
        drop(line);
        self.gathered.notify_one();
        drop(writes);
    }

    /// Queues a write and waits for its answer. Refused at once if too much is queued already. Who
    /// gives up waiting ends it, unless it may be committed already.
    pub(crate) async fn write(
        self: &Arc<Self>,
        write: WriteRequest,
    ) -> Result<(Reply, Option<u64>), NotLed> {
        let keyed = vec![(write.request, write.key)];
        let mut written = self.write_all(keyed, write.timeout).await?;
        let missing = || Some(Refusal::NotCommitted("it was not run".to_owned()));
        match written.pop().ok_or_else(missing)? {
            // Clients expect a JSON error for a failed write.
            Err(Some(Refusal::Busy(why))) => Err(Some(Refusal::NotCommitted(why))),
            written => written,
        }
    }

    /// Queues writes that are run in this order and in one group, each by itself, and waits for
    /// their answers; given up together, too.
    pub(crate) async fn write_all(
        self: &Arc<Self>,
        keyed: Vec<(Request, Option<WriteKey>)>,
        timeout: Duration,
    ) -> Result<Vec<Result<(Reply, Option<u64>), NotLed>>, NotLed> {
        let (requests, keys): (Vec<_>, Vec<_>) = keyed.into_iter().unzip();
        let bytes = requests.iter().map(Request::weight).sum::<usize>();
        let permits = u32::try_from(bytes.min(QUEUE_BYTES_MAX)).expect("capped by the queue");
        let room = Arc::clone(&self.room).try_acquire_many_owned(permits);
        let Ok(room) = room else {
            let why = format!("more than {} MiB are queued", QUEUE_BYTES_MAX >> 20);
            return Err(Some(Refusal::Overloaded(why)));
        };
        let room = Arc::new(room);
        let interest = Interest::default();
        // Also when the client goes away: then this future is dropped.
        let _waiting = interest.waiting();
        under_way::waits_with(&interest);
        let waiter = |key| Waiter::new(Some(interest.clone()), key, Some(Arc::clone(&room)));
        let (waiters, answers): (Vec<_>, Vec<_>) = keys.into_iter().map(waiter).unzip();
        let queued = QueuedWrite {
            requests,
            bytes,
            interest: interest.clone(),
            waiters,
        };
        if !self.push(queued) {
            let why = "this node is shutting down".to_owned();
            return Err(Some(Refusal::NotCommitted(why)));
        }
        let deadline = tokio::time::Instant::now() + timeout;
        let count = answers.len();
        let mut written = Vec::with_capacity(count);
        for mut answer in answers {
            let mut answered = tokio::time::timeout_at(deadline, &mut answer).await;
            if answered.is_err() && interest.is_sealed() {
                answered = tokio::time::timeout_at(deadline + SEALED_PATIENCE, answer).await;
            }
            let one = match answered {
                Ok(Ok(written)) => written.map(|written| (written.reply, written.raft_index)),
                Ok(Err(_)) if interest.lose() => {
                    let why = "the node is shutting down".to_owned();
                    Err(Some(Refusal::NotCommitted(why)))
                }
                Ok(Err(_)) => Err(Some(Refusal::Unknown(
                    "the node stopped meanwhile".to_owned(),
                ))),
                // Given up as a whole: the others will not be run either.
                Err(_) if interest.lose() => {
                    let why = format!("it was not finished within {timeout:?}");
                    return Err(Some(Refusal::NotCommitted(why)));
                }
                Err(_) => {
                    let why = format!("the quorum did not answer within {timeout:?}");
                    // The interest in the later ones is lost with it. What they are answered now
                    // may be that they were left out for that, which nobody is to read as their
                    // end.
                    written.resize(count, Err(Some(Refusal::Unknown(why))));
                    break;
                }
            };
            written.push(one);
        }
        Ok(written)
    }

    /// `false`: it is closed.
    fn push(self: &Arc<Self>, queued: QueuedWrite) -> bool {
        let mut line = self.line.lock();
        if line.is_closed {
            return false;
        }
        line.writes.push_back(queued);
        let is_complete = line.gathering.is_complete(line.writes.len());
        let is_announced = std::mem::replace(&mut line.is_announced, true);
        drop(line);
        if is_complete {
            self.gathered.notify_one();
        }
        if !is_announced {
            self.announce();
        }
        true
    }

    /// Has the owner thread run a group, after what it was asked for before.
    fn announce(self: &Arc<Self>) {
        let groups = Arc::clone(self);
        self.owner.submit(Job::Writes(groups));
    }

    /// Holds the next group for clients that are about to come back, where that pays.
    fn gather(&self) {
        let mut line = self.line.lock();
        let waiting = line.writes.len();
        let Some(limit) = line.gathering.begin(waiting) else {
            return;
        };
        let begun = Instant::now();
        let is_missing =
            |line: &mut WaitingWrites| !line.is_closed && line.gathering.misses(line.writes.len());
        // Whether it is complete or the time is over, it goes.
        let _ = self.gathered.wait_while_for(&mut line, is_missing, limit);
        let arrived = line.writes.len().saturating_sub(waiting);
        line.gathering.ended(waiting, arrived, begun.elapsed());
    }

    /// After a group of `answered` writes: has the next one run, if there is any.
    fn go_on(self: &Arc<Self>, answered: usize, flight: Duration) {
        let mut line = self.line.lock();
        let waiting = line.writes.len();
        line.gathering.group_ended(answered, waiting, flight);
        line.is_announced = !line.writes.is_empty();
        let is_announced = line.is_announced;
        drop(line);
        if is_announced {
            self.announce();
        }
    }

    fn run_group(
        self: &Arc<Self>,
        leader: LeaderId,
        mut requests: Vec<Request>,
        waiters: Vec<Waiter>,
        run: &mut RunGroup<'_>,
    ) {
        self.stages.add(Stage::Grouped, requests.len() as u64);
        let ticket = Ticket {
            leader,
            clients: Clients::new(waiters),
        };
        loop {
            let repeated = self.recall(&ticket.clients, &mut requests);
            if requests.is_empty() {
                return;
            }
            let interests = ticket.clients.interests();
            let Some(mut end) = run(requests, &interests, &ticket) else {
                return answer(ticket.clients.take_all(), || Err(None));
            };
            requests = std::mem::take(&mut end.rest);
            requests.extend(repeated);
            // The replies of a refused transaction are none; all its waiters get the reason.
            let waiters = match end.sql_commit {
                SqlCommit::Done => ticket.clients.take(end.replies.len()),
                SqlCommit::Refused { .. } => {
                    requests.clear();
                    ticket.clients.take_all()
                }
            };
            if end.refusal.is_some() {
                let left_out = ticket.clients.take_rest_of(waiters.last());
                requests.drain(..left_out.len());
                let why = "one that was sent before it was not";
                answer(left_out, || {
                    Err(Some(Refusal::NotCommitted(why.to_owned())))
                });
            }
            self.conclude(leader, waiters, end);
        }
    }

    /// Answers the requests of a group that are committed already, as they were answered then, and
    /// takes them out. What follows after one that is in the group twice is returned: it has to
    /// wait until the first one is decided.
    fn recall(&self, clients: &Clients, requests: &mut Vec<Request>) -> Vec<Request> {
        let (mut place, mut begun) = (0, HashSet::new());
        let keys = clients.keys();
        // Who was told that nobody knows is not waiting for anything to be run.
        requests.truncate(keys.len());
        for key in keys {
            let Some(key) = key else {
                place += 1;
                continue;
            };
            let answered = match self.receipts.past_of(key, &requests[place]) {
                Past::None if !begun.insert(key.id) => return requests.split_off(place),
                Past::None => {
                    place += 1;
                    continue;
                }
                Past::Done(reply, index) => Ok((reply, index)),
                Past::Refused(refusal) => Err(Some(refusal)),
            };
            requests.remove(place);
            let waiter = clients.take_one(place);
            match answered {
                Ok((reply, index)) => deliver(waiter, vec![reply], Some(index)),
                Err(refusal) => answer(waiter, || Err(refusal.clone())),
            }
        }
        Vec::new()
    }

    /// Runs a load as a group of its own, beside the queue: the owner thread takes one after the
    /// other.
    pub(crate) async fn write_alone(
        self: &Arc<Self>,
        leader: LeaderId,
        load: Load,
        key: Option<WriteKey>,
        patience: Duration,
    ) -> Result<(Reply, Option<u64>), NotLed> {
        self.stages.add(Stage::Grouped, 1);
        // A database is copied as a whole, and may be committed at any time.
        let interest = match &load.kind {
            LoadKind::Import(_, interest) => Some(interest.clone()),
            LoadKind::Database { .. } => None,
        };
        let _waiting = interest.as_ref().map(Interest::waiting);
        let (waiter, answered) = Waiter::new(None, key, None);
        let ticket = Ticket {
            leader,
            clients: Clients::new(vec![waiter]),
        };
        let clients = ticket.clients.clone();
        // A task of its own, because the client may go away while the flight goes on.
        let queue = Arc::clone(self);
        tokio::spawn(async move {
            let (done, end) = oneshot::channel();
            queue.owner.submit(Job::Load { load, ticket, done });
            match end.await {
                Ok(Some(end)) => queue.conclude(leader, clients.take_all(), end),
                Ok(None) => answer(clients.take_all(), || Err(None)),
                Err(_) => {
                    let why = "the node is stopping";
                    answer(clients.take_all(), || {
                        Err(Some(Refusal::Unknown(why.to_owned())))
                    });
                }
            }
        });
        match tokio::time::timeout(patience, answered).await {
            Ok(Ok(written)) => written.map(|written| (written.reply, written.raft_index)),
            Ok(Err(_)) => {
                let why = "the node stopped meanwhile".to_owned();
                Err(Some(Refusal::Unknown(why)))
            }
            Err(_) if interest.is_some_and(|interest| interest.lose()) => {
                let why = format!("it was not finished within {patience:?}");
                Err(Some(Refusal::NotCommitted(why)))
            }
            Err(_) => {
                let why = format!("the quorum did not answer within {patience:?}");
                Err(Some(Refusal::Unknown(why)))
            }
        }
    }

    /// Turns the end of a group into answers.
    fn conclude(&self, leader: LeaderId, waiters: Vec<Waiter>, end: GroupEnd) {
        if let Some(refusal) = end.refusal {
            return answer(waiters, || Err(Some(refusal.clone())));
        }
        match (end.sql_commit, end.landed.discarded, end.landed.committed) {
            (SqlCommit::Done, None, Some(position)) if !end.is_stepwise => {
                let index = Some(position.index);
                deliver(waiters, end.replies, index);
            }
            // Nothing was written, so nothing proved that this node still leads: its answers may be
            // about a state that is long gone. They are held until a round that begins now, and it
            // must be the same leadership: a node deposed and elected again executed them in
            // between. A request that commits statement by statement may have begun with a write
            // and ended so.
            (SqlCommit::Done, None, committed) => {
                let index = committed.map(|position| position.index);
                let Some(home) = waiters.first().map(|waiter| waiter.home().clone()) else {
                    return;
                };
                let (leadership, patience) = (Arc::clone(&self.leadership), self.election_max * 2);
                home.spawn(async move {
                    if mutants::is(Bug::UnwrittenAnsweredAtOnce) {
                        return deliver(waiters, end.replies, index);
                    }
                    match leadership.confirm(patience).await {
                        true if leadership.leading() == Some(leader) => {
                            deliver(waiters, end.replies, index);
                        }
                        _ if index.is_some() => {
                            let why = "leadership could not be confirmed after a part of it";
                            answer(waiters, || Err(Some(Refusal::Unknown(why.to_owned()))));
                        }
                        _ => answer(waiters, || Err(None)),
                    }
                });
            }
            // Part of the group is committed and the rest is not; only VACUUM's neighbours can get
            // here.
            (_, Some(_), Some(_)) => {
                let why = "leadership was lost between two of its statements";
                answer(waiters, || Err(Some(Refusal::Unknown(why.to_owned()))));
            }
            (_, Some(Discard::NotCommitted(why)), None) => {
                tracing::debug!(
                    why,
                    "a group was not committed; its requests are routed again"
                );
                answer(waiters, || Err(None));
            }
            (_, Some(Discard::Unknown(why)), None) => {
                answer(waiters, || Err(Some(doubtful(&why))));
            }
            (SqlCommit::Refused { .. }, None, Some(_)) => {
                let why = "only a part of the request was committed";
                answer(waiters, || Err(Some(Refusal::Unknown(why.to_owned()))));
            }
            (SqlCommit::Refused { .. }, None, None) => {
                let why = "SQLite rolled the group back";
                answer(waiters, || Err(Some(Refusal::NotCommitted(why.to_owned()))));
            }
        }
    }
}

impl WaitingWrites {
    /// Takes what is queued, up to the limits of a group. A request that cannot share a transaction
    /// (VACUUM) is a group of its own. Also tells how many writes the requests came with.
    fn take_group(&mut self) -> (Vec<Request>, Vec<Waiter>, usize) {
        let (mut bytes, mut requests, mut waiters) = (0, Vec::new(), Vec::new());
        let mut writes = 0;
        while let Some(write) = self.writes.front() {
            let alone = write.requests.iter().any(Writer::runs_alone);
            let full =
                requests.len() >= GROUP_REQUESTS_MAX || bytes + write.bytes > GROUP_BYTES_MAX;
            if !requests.is_empty() && (alone || full) {
                break;
            }
            let write = self.writes.pop_front().expect("there is a first one");
            if write.interest.is_lost() {
                continue;
            }
            bytes += write.bytes;
            writes += 1;
            requests.extend(write.requests);
            waiters.extend(write.waiters);
            if alone {
                break;
            }
        }
        (requests, waiters, writes)
    }
}

/// Builds the answer of the node that executed a request.
pub(crate) fn served(reply: Reply, raft_index: Option<u64>, served_by: &str) -> Served {
    Served {
        reply,
        raft_index,
        served_by: served_by.to_owned(),
    }
}

/// Enough for thousands of clients; a group of this size takes SQLite about a millisecond.
const GROUP_REQUESTS_MAX: usize = 1024;
/// Request bytes of one group: keeps the pages of a group near the size of one log entry.
const GROUP_BYTES_MAX: usize = 4 << 20;
/// For what has run when its time is over: its group ends soon, and to know is worth a moment.
const SEALED_PATIENCE: Duration = Duration::from_millis(300);
/// Above this the clients are told to come back.
const QUEUE_BYTES_MAX: usize = 256 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use sql::Shape;

    /// So many requests that came together.
    fn queued(count: usize) -> QueuedWrite {
        let request = Request {
            statements: Vec::new(),
            transaction: false,
            shape: Shape::Execute,
            statement_time_max: None,
            qualify_columns: false,
        };
        let requests = vec![request; count];
        let waiters = requests
            .iter()
            .map(|_| Waiter::new(None, None, None).0)
            .collect();
        QueuedWrite {
            bytes: 1,
            interest: Interest::default(),
            requests,
            waiters,
        }
    }

    #[tokio::test]
    async fn requests_that_come_together_are_one_write_to_wait_for() {
        let mut line = WaitingWrites::default();
        line.writes.extend([queued(128), queued(1)]);
        let (requests, waiters, writes) = line.take_group();
        assert_eq!((requests.len(), waiters.len(), writes), (129, 129, 2));
        line.gathering
            .group_ended(writes, 1, Duration::from_millis(1));
        assert_eq!(
            line.gathering.begin(3),
            None,
            "two were answered, one waits"
        );
        assert!(line.gathering.begin(2).is_some());
    }
}
