//! What any node can be asked and only the leader can do: the way there and back.
//!
//! A call goes through [`Inner::done_at`] wherever it was made. The leader asks its own authority
//! in [`Inner::answer`], the one place that lets calls of other nodes in.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::routing::{KeyOnTheWay, Route, Vacancy};
use super::running::{Inner, Node};
use crate::api::caller::Credentials;
use crate::api::counters::NodeCounter;
use crate::api::under_way;
use crate::api::write_key::WriteKey;
use crate::api::{NotLed, Refusal, Served, WriteBrief};
use crate::peers::leader_call::{Call, Done, LeaderAnswer, LeaderCall, Work};
use crate::peers::wire::{self, kind};
use crate::store::receipts::Past;
use raft::log_id_of;
use sql::{Answer, Reply, Request, Writer};
use transport::{BoxFuture, Priority, TransportError};

impl Node {
    /// Runs writes one after the other, each by itself: one that fails or is refused leaves the
    /// others alone. They are committed in this order, as far as they are: after one that is not,
    /// none of the later ones is, unless that one had nothing to write.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]: nothing of it was done, except if it is `Unknown`.
    pub fn execute_all(
        &self,
        requests: Vec<(Request, Option<WriteKey>)>,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<Vec<Result<WriteBrief, Refusal>>, Refusal>> {
        Box::pin(async move {
            let work = Work::ExecuteAll(requests);
            match self.done_by_leader(work, timeout, caller).await? {
                Done::Written(briefs) => Ok(briefs),
                other => Err(other.unexpected()),
            }
        })
    }

    /// Removes the member of this name from the cluster; no such member is no error. The leader
    /// hands over first if it is the one. `force`: even if too few of the others answer for a
    /// majority; the removal is then complete only when enough of them do.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]; `Failed` if it cannot be done.
    pub fn remove_member(
        &self,
        name: String,
        force: bool,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let work = Work::Remove { name, force };
            self.done_by_leader(work, timeout, caller).await.map(drop)
        })
    }

    /// Gives the replica of this name a vote; a voter keeps its own.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]; `Failed` if it cannot be done.
    pub fn promote_member(
        &self,
        name: String,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let work = Work::Promote { name };
            self.done_by_leader(work, timeout, caller).await.map(drop)
        })
    }

    /// Has the leader hand over, to the member of this name or to one that is up to date. Ends when
    /// that is agreed on or, with `wait`, when another node leads.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]; `Failed` if it cannot be done.
    pub fn step_down(
        &self,
        to: Option<String>,
        wait: bool,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let work = Work::StepDown { to, wait };
            self.done_by_leader(work, timeout, caller).await.map(drop)
        })
    }

    /// Refuses a write that cannot have this key, as far as this node knows.
    ///
    /// # Errors
    ///
    /// `KeyReused`, `Unfit`, and those of a node that does not serve.
    pub fn check_key(&self, request: &Request, key: WriteKey) -> Result<(), Refusal> {
        match self.inner()?.receipts.past_of(key, request) {
            Past::Refused(refusal) => Err(refusal),
            Past::Done(..) | Past::None => Ok(()),
        }
    }

    /// A key for a write of a queue, so that it can be sent again. `None`: it can have none.
    #[must_use]
    pub fn draw_key(&self, request: &Request) -> Option<WriteKey> {
        let inner = self.inner().ok()?;
        (!Writer::runs_alone(request)).then(|| inner.keys.draw(false))
    }

    /// Has the leader do this, here or elsewhere, and again while it is certain that nothing was
    /// done, until the time is up.
    async fn done_by_leader(
        &self,
        work: Work,
        timeout: Duration,
        caller: Option<Credentials>,
    ) -> Result<Done, Refusal> {
        let (work, caller) = (&work, &caller);
        let deadline = Instant::now() + timeout;
        // Each write of a queue has its own.
        let key = &KeyOnTheWay::new(None);
        self.at_leader(
            deadline,
            Vacancy::Wait,
            key,
            |inner, route, left| async move {
                let call = LeaderCall::new(work.clone(), left, caller.clone());
                inner.done_at(route, call).await
            },
        )
        .await
    }
}

impl Node {
    /// Has the cluster remove this node, before it closes. Tries a few times, as rqlite does.
    ///
    /// # Errors
    ///
    /// Why it is still a member.
    pub(crate) async fn leave(&self) -> Result<(), Refusal> {
        let name = &self.shell.membership.member.name;
        let caller = &self.shell.options.join_as;
        let mut tries = 1;
        loop {
            let removal = self.remove_member(name.clone(), false, LEAVE_PATIENCE, caller.clone());
            match removal.await {
                // Answered when the others have agreed to it.
                Ok(()) => return Ok(()),
                Err(error @ Refusal::Failed(_)) => return Err(error),
                Err(error) if tries >= LEAVE_TRIES => return Err(error),
                Err(_) => {}
            }
            tries += 1;
            tokio::time::sleep(LEAVE_INTERVAL).await;
        }
    }
}

impl Inner {
    /// Has a call done where the leader is.
    pub(crate) async fn done_at(self: &Arc<Self>, route: Route, call: LeaderCall) -> LeaderAnswer {
        let (node, addr) = match route {
            Route::Here => {
                let timeout = call.timeout();
                return self.lead(call.work, timeout).await;
            }
            Route::There { node, addr } => (node, addr),
        };
        let answer = self.hand_on(node, &addr, &call).await;
        if let Work::Run { call, .. } = call.work {
            self.count_handed(call, answer.is_ok());
        }
        match answer? {
            Done::Served(served) => Ok(Done::Served(Served {
                served_by: addr,
                ..served
            })),
            done => Ok(done),
        }
    }

    /// Hands a call to the node that leads.
    async fn hand_on(&self, node: u64, addr: &str, call: &LeaderCall) -> LeaderAnswer {
        let body = Bytes::from(wire::encode(call));
        let peer = self.cluster.endpoint.peer(addr, Some(node));
        // The leader keeps the time; a little more for the way lets its own answer win.
        let patience = call.timeout() + ANSWER_MARGIN;
        let is_repeatable = call.work.is_repeatable();
        under_way::waits_for_leader();
        let (is_run, has_key) = match &call.work {
            Work::Run { key, .. } => (true, key.is_some()),
            _ => (false, false),
        };
        let handed = async {
            if is_run && !is_repeatable {
                self.relay.request(&peer, node, body, patience).await
            } else {
                let request = peer.request(kind::LEADER_CALL, Priority::Data, body, patience);
                request.await
            }
        };
        let reply = if is_repeatable || has_key {
            let lost = || {
                let lost = Refusal::Unknown("the leader was lost meanwhile".to_owned());
                (!is_repeatable).then_some(lost)
            };
            self.while_leads(node, handed).await.ok_or_else(lost)?
        } else {
            handed.await
        };
        let reply = reply.map_err(|error| undelivered(&error, is_repeatable))?;
        wire::decode(&reply).unwrap_or_else(|what| {
            let refusal = if is_repeatable {
                Refusal::Failed(what)
            } else {
                Refusal::Unknown(what)
            };
            Err(Some(refusal))
        })
    }

    fn count_handed(&self, call: Call, well: bool) {
        use NodeCounter as Of;
        let (all, failed) = match call {
            Call::Execute => (Of::RemoteExecutions, Of::RemoteExecutionsFailed),
            Call::Query(_) => (Of::RemoteQueries, Of::RemoteQueriesFailed),
            Call::Request(_) => (Of::RemoteRequests, Of::RemoteRequestsFailed),
        };
        self.cluster.counters.count(all);
        if !well {
            self.cluster.counters.count(failed);
        }
    }

    /// Answers a call that another node hands on.
    pub(crate) async fn answer(self: &Arc<Self>, call: LeaderCall) -> LeaderAnswer {
        self.admit(&call).await?;
        let timeout = call.timeout();
        self.lead(call.work, timeout).await
    }

    /// Asks this node's authority whether the caller may have it done.
    pub(crate) async fn admit(&self, call: &LeaderCall) -> Result<(), NotLed> {
        let (permissions, what) = call.work.permissions();
        let caller = call.caller.as_ref();
        if permissions.is_empty() || self.doorkeeper.permits(caller, permissions).await {
            return Ok(());
        }
        Err(Some(Refusal::NotPermitted(what.to_owned())))
    }

    /// Does it, if this node leads. Changes of the cluster go on when the asker gives up.
    async fn lead(self: &Arc<Self>, work: Work, timeout: Duration) -> LeaderAnswer {
        // What is rare has a place of its own: every write would carry it around.
        match work {
            Work::Run { call, request, key } => {
                let served = self.serve(call, request, key, timeout).await;
                served.map(Done::Served)
            }
            Work::ReadIndex(_) => {
                self.check_readable()?;
                let position = self.confirmed().await?;
                self.awaited.note(position.index);
                Ok(Done::Index(log_id_of(position).into()))
            }
            Work::ExecuteAll(requests) => {
                let written = Box::pin(self.lead_all(requests, timeout)).await;
                written.map(Done::Written)
            }
            Work::Remove { name, force } => {
                let removed = Box::pin(self.cluster.dismiss(name, force, timeout)).await;
                removed.map(|()| Done::Change)
            }
            Work::StepDown { to, wait } => {
                let left = Box::pin(self.cluster.step_down(to, wait, timeout)).await;
                left.map(|()| Done::Change)
            }
            Work::Promote { name } => {
                let promoted = Box::pin(self.cluster.promote(name)).await;
                promoted.map(|()| Done::Change)
            }
            Work::Load { .. } | Work::LoadWith { .. } => {
                let what = "a load without its data".to_owned();
                Err(Some(Refusal::Unfit(what)))
            }
        }
    }

    /// Writes on the node that leads, in order.
    async fn lead_all(
        &self,
        requests: Vec<(Request, Option<WriteKey>)>,
        timeout: Duration,
    ) -> Result<Vec<Result<WriteBrief, Refusal>>, NotLed> {
        self.check_restored()?;
        self.restore_foreign_keys().await?;
        let deadline = Instant::now() + timeout;
        let mut briefs = Vec::with_capacity(requests.len());
        let mut requests = requests.into_iter().peekable();
        let mut failed = false;
        while let Some(first) = requests.next() {
            // What cannot share a transaction comes to an end before the next one begins.
            let alone = Writer::runs_alone(&first.0);
            let mut run = vec![first];
            while let Some(next) = requests.next_if(|next| !alone && !Writer::runs_alone(&next.0)) {
                run.push(next);
            }
            if failed {
                let skipped = || Err(Refusal::NotCommitted("an earlier one was not".to_owned()));
                briefs.extend(run.iter().map(|_| skipped()));
                continue;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let written = if self.cluster.leading().is_none() {
                Err(None)
            } else {
                self.writes.write_all(run.clone(), left).await
            };
            let written = match written {
                Ok(written) => written,
                Err(refusal) if briefs.is_empty() => return Err(refusal),
                Err(refusal) => run.iter().map(|_| Err(refusal.clone())).collect(),
            };
            // The requests of one run share their fate, up to the first that was not committed.
            if briefs.is_empty() && written.iter().all(|one| matches!(one, Err(None))) {
                return Err(None);
            }
            briefs.extend(written.into_iter().map(|one| match one {
                Ok((reply, _)) => Ok(brief(&reply)),
                Err(Some(refusal)) => Err(refusal),
                Err(None) => Err(Refusal::NotCommitted("leadership was lost".to_owned())),
            }));
            failed = briefs.iter().any(Result::is_err);
        }
        Ok(briefs)
    }
}

fn brief(reply: &Reply) -> WriteBrief {
    let errors = || {
        reply
            .outcomes
            .iter()
            .filter_map(|outcome| match &outcome.answer {
                Answer::Failed(error) => Some(error),
                _ => None,
            })
    };
    WriteBrief {
        refused: reply.error.is_some(),
        failed: errors().count() as u64,
        error: reply.error.as_ref().or_else(|| errors().next()).cloned(),
    }
}

/// What it means that no answer came: certainly nothing was done, or unknown.
fn undelivered(error: &TransportError, is_repeatable: bool) -> NotLed {
    if let TransportError::TooLong { bytes_max, .. } = error {
        let what = format!("more than {bytes_max} bytes cannot be forwarded; ask the leader");
        return Some(Refusal::NotCommitted(what));
    }
    if error.nothing_was_delivered() || is_repeatable {
        tracing::debug!(%error, "the leader cannot be reached; routing again");
        return None;
    }
    let what = format!("the leader did not answer: {error}");
    Some(Refusal::Unknown(what))
}

const ANSWER_MARGIN: Duration = Duration::from_millis(500);
const LEAVE_TRIES: u32 = 5;
const LEAVE_INTERVAL: Duration = Duration::from_millis(250);
const LEAVE_PATIENCE: Duration = Duration::from_secs(5);
