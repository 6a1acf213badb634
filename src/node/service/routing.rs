//! The way of a call to whoever leads, and again while it is certain that nothing was done with it,
//! or it has a key.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;

use super::running::{Inner, Node};
use crate::api::NotLed;
use crate::api::Refusal;
use crate::api::under_way;
use crate::api::write_key::{WriteKey, WriteKeys};
use crate::cluster::notices::Led;

/// Where a call has to go.
pub(crate) enum Route {
    /// This node leads.
    Here,
    /// Another one does.
    There { node: u64, addr: String },
}

/// What becomes of a call while nobody is known to lead.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Vacancy {
    /// It waits until its deadline.
    Wait,
    /// It waits for one election: a read harms nobody, wherever it is sent again.
    WaitBriefly,
    /// It is refused, unless the leadership is only being handed over. Its client may have sent it
    /// to the leader that died with the answer, and sends it again wherever a node is: held here
    /// until somebody leads, it would be done twice. What was taken once waits.
    Refuse,
}

/// The key of a write on its way to the leader, if it has one.
#[derive(Debug)]
pub(crate) struct KeyOnTheWay(OnceLock<WriteKey>);

impl KeyOnTheWay {
    /// With the key that its client gave it, if it did.
    pub(crate) fn new(key: Option<WriteKey>) -> Self {
        Self(key.map_or_else(OnceLock::new, OnceLock::from))
    }

    /// The key, if it has one by now.
    pub(crate) fn known(&self) -> Option<WriteKey> {
        self.0.get().copied()
    }

    /// What a client is told in the end: what it was refused with, unless it may be done already.
    /// With a key of its own it may send it again.
    fn end(&self, doubt: Option<&Refusal>, refusal: Refusal) -> Refusal {
        match doubt {
            None => refusal,
            Some(doubt) if self.known().is_some_and(|key| !key.is_drawn()) => {
                let what = format!("{doubt}; send it again with the same Idempotency-Key");
                Refusal::TimedOut(what)
            }
            Some(doubt) => doubt.clone(),
        }
    }

    /// The key; one is drawn if it has none.
    pub(crate) fn drawn(&self, keys: &WriteKeys) -> WriteKey {
        *self.0.get_or_init(|| keys.draw(under_way::is_traced()))
    }
}

impl Node {
    /// Has something done by the leader, here or elsewhere: again and again while it answers
    /// `None`, which means that nothing was done, until the deadline, or as `vacancy` says. With a
    /// key also when nobody knows what was done: then whoever leads next does.
    ///
    /// # Errors
    ///
    /// What it was refused with; [`Refusal::LeaderNotFound`] when the time is up.
    pub(crate) async fn at_leader<T, F>(
        &self,
        deadline: Instant,
        vacancy: Vacancy,
        key: &KeyOnTheWay,
        attempt: impl Fn(Arc<Inner>, Route, Duration) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, NotLed>>,
    {
        let (mut vacant_since, mut was_taken) = (None, false);
        // Why it may be done already.
        let mut doubt = None;
        loop {
            let inner = self.inner();
            let inner = inner.map_err(|refusal| key.end(doubt.as_ref(), refusal))?;
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(key.end(doubt.as_ref(), Refusal::LeaderNotFound));
            }
            let attempted = match inner.route() {
                Some(route) => {
                    was_taken |= matches!(route, Route::Here);
                    attempt(Arc::clone(inner), route, left).await
                }
                None => Err(None),
            };
            match attempted {
                Ok(done) => return Ok(done),
                Err(Some(refusal @ Refusal::Unknown(_))) if key.known().is_some() => {
                    doubt = Some(refusal);
                }
                Err(Some(refusal @ Refusal::AnswerLost(_))) => return Err(refusal),
                // What is refused now may have been done before.
                Err(Some(refusal)) if doubt.is_none() => return Err(refusal),
                Err(_) => {}
            }
            let since = *vacant_since.get_or_insert_with(Instant::now);
            let is_over = match vacancy {
                _ if doubt.is_some() => false,
                Vacancy::Wait => false,
                Vacancy::WaitBriefly => since.elapsed() > ELECTION_PATIENCE,
                Vacancy::Refuse => !was_taken && !inner.is_handed_over(),
            };
            if is_over {
                return Err(Refusal::LeaderNotFound);
            }
            inner.pause_of_routing(left).await;
        }
    }
}

impl Inner {
    /// Where whoever leads can be found, as far as this node knows. A leader that has missed
    /// heartbeats is none: whatever were sent to one that is dead would have an unknown outcome,
    /// while a call that waits for a moment finds it again, or its successor.
    pub(crate) fn route(&self) -> Option<Route> {
        let metrics = self.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        if leader == metrics.id {
            return Some(Route::Here);
        }
        if !self.is_recent(self.cluster.contact.silence_of(leader)) {
            return None;
        }
        let member = metrics.membership_config.membership().get_node(&leader)?;
        Some(Route::There {
            node: leader,
            addr: member.raft_addr.clone(),
        })
    }

    /// Whether there was a leader a moment ago, which has not died as far as this node knows: then
    /// the next one is there in a moment, too.
    fn is_handed_over(&self) -> bool {
        let handed_over = self.cluster.handed_over_term.load(Ordering::Acquire);
        // This node's own leadership, which its successor ends with the next term.
        let is_own = handed_over > 0 && Led::now(&self.cluster.raft).vote.0 <= handed_over + 1;
        is_own || self.is_recent(self.cluster.contact.silence())
    }

    /// Whether a leader that was silent for so long has not missed its heartbeats.
    fn is_recent(&self, silence: Option<Duration>) -> bool {
        silence
            .is_some_and(|silence| silence <= self.cluster.options.heartbeat() * HEARTBEATS_MISSED)
    }

    /// What comes of work that another node does as the leader; `None` as soon as somebody else is
    /// known to lead, or that one was not heard for longer than it may lead unheard. Only for what
    /// may be done twice.
    pub(crate) async fn while_leads<T>(
        &self,
        leader: u64,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut led = self.cluster.led.subscribe();
        let succeeded = led.wait_for(|led| led.leader.is_some_and(|now| now != leader));
        let lost = async {
            let lease = self.cluster.options.election_max();
            while let Some(silence) = self
                .cluster
                .contact
                .silence_of(leader)
                .filter(|it| *it < lease)
            {
                tokio::time::sleep(lease - silence).await;
            }
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = succeeded => None,
            () = lost => None,
        }
    }

    /// Waits before a call is routed again: until another leader is known, but not for long.
    async fn pause_of_routing(&self, left: Duration) {
        let mut led = self.cluster.led.subscribe();
        // It comes to the same if the time is up or the node closes.
        drop(tokio::time::timeout(ROUTE_INTERVAL.min(left), led.changed()).await);
    }
}

/// How long to wait at most before a call is routed again.
const ROUTE_INTERVAL: Duration = Duration::from_millis(10);

/// As long as the cluster needs to elect a leader when it can.
const ELECTION_PATIENCE: Duration = Duration::from_secs(1);

/// One may be late on a busy machine.
const HEARTBEATS_MISSED: u32 = 2;
