//! What this node must have applied before it may serve a read as if it were the leader.
//!
//! A node that does not lead asks the leader, which has a quorum confirm that it still leads and
//! answers with an index that covers everything acknowledged until then. All who wait here share
//! one question, and all questions that wait there share one round: a read costs the leader almost
//! nothing, wherever it is served. Credentials travel with the question, because the leader's
//! authority counts as well; so callers share questions only with themselves.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use super::routing::{KeyOnTheWay, Route, Vacancy};
use super::running::{Inner, Node};
use crate::api::NotLed;
use crate::api::Refusal;
use crate::api::caller::Credentials;
use crate::api::counters::NodeCounter;
use crate::cluster::notices::Led;
use crate::cluster::rounds::Rounds;
use crate::peers::leader_call::{Done, LeaderCall, Purpose, Work};
use mutants::{self, Bug};
use raft::position_of;
use wal::Position;

/// "What do I have to apply before I may serve this for this caller?"
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct Asking {
    pub(crate) purpose: Purpose,
    pub(crate) caller: Option<Credentials>,
}

/// The questions of this node to the leader.
pub(crate) type Questions = Rounds<Asking, Result<Position, NotLed>>;

impl Questions {
    /// The questions of a node that is yet to be completed.
    pub(crate) fn of(node: Arc<OnceLock<Weak<Inner>>>) -> Self {
        Self::start(move |asking| {
            let inner = node.get().and_then(Weak::upgrade);
            async move {
                match inner {
                    Some(inner) => inner.ask_leader(asking).await,
                    None => Err(None),
                }
            }
        })
    }
}

impl Node {
    /// Waits until this node has applied everything that was acknowledged when it was called.
    ///
    /// # Errors
    ///
    /// [`Refusal::LeaderNotFound`] when no leader has confirmed how much that is for
    /// `confirm_timeout`, [`Refusal::TimedOut`] when it is not applied by the deadline, and
    /// [`Refusal::NotPermitted`].
    pub(crate) async fn catch_up_with_leader(
        &self,
        asking: &Asking,
        confirm_timeout: Duration,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        loop {
            let confirmed_by = deadline.min(Instant::now() + confirm_timeout);
            let confirmed = self.read_index(asking, confirmed_by).await?;
            if self.inner()?.reach(confirmed, deadline).await? {
                return Ok(());
            }
        }
    }

    /// What has to be applied here before this node knows everything that was acknowledged when it
    /// was asked.
    async fn read_index(&self, asking: &Asking, deadline: Instant) -> Result<Position, Refusal> {
        let vacancy = match asking.purpose {
            Purpose::Readiness => Vacancy::Wait,
            _ => Vacancy::WaitBriefly,
        };
        let key = &KeyOnTheWay::new(None);
        self.at_leader(deadline, vacancy, key, |inner, route, left| async move {
            match route {
                Route::Here => inner.confirmed().await,
                Route::There { .. } if mutants::is(Bug::ReadIndexOfOneself) => {
                    inner.cluster.frontier.reached().applied.ok_or(None)
                }
                Route::There { .. } => {
                    let answer = inner.questions.ask(asking.clone(), left).await;
                    answer.unwrap_or(Err(None))
                }
            }
        })
        .await
    }
}

impl Inner {
    /// On the leader: what covers everything that was acknowledged before now.
    pub(crate) async fn confirmed(&self) -> Result<Position, NotLed> {
        if mutants::is(Bug::ReadIndexUnconfirmed) {
            return self.cluster.frontier.reached().applied.ok_or(None);
        }
        let patience = self.cluster.options.election_max() * 2;
        self.cluster
            .confirmations
            .confirm(patience)
            .await
            .ok_or(None)
    }

    /// Asks whoever leads at this moment, once.
    async fn ask_leader(self: &Arc<Self>, asking: Asking) -> Result<Position, NotLed> {
        let route = self.route().ok_or(None)?;
        self.cluster.counters.count(NodeCounter::ReadIndexQuestions);
        let Asking { purpose, caller } = asking;
        let patience = self.cluster.options.election_max() * 4;
        let call = LeaderCall::new(Work::ReadIndex(purpose), patience, caller);
        match self.done_at(route, call).await? {
            Done::Index(index) => Ok(position_of(&index.into())),
            other => Err(Some(other.unexpected())),
        }
    }

    /// Waits until what a leader confirmed is applied here, and published. `false`: another
    /// leadership came in between, which may never have that entry; ask again.
    pub(crate) async fn reach(
        &self,
        confirmed: Position,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let leadership = (confirmed.term, confirmed.node);
        let mut led = self.cluster.led.subscribe();
        let awaited = !mutants::is(Bug::ReadIndexNotAwaited);
        if awaited && self.cluster.frontier.reached().index() < confirmed.index {
            tokio::select! {
                applied = self.applied(confirmed.index, deadline) => applied?,
                _ = led.wait_for(|led| led.vote > leadership) => return Ok(false),
            }
        }
        Ok(Led::now(&self.cluster.raft).vote <= leadership)
    }
}
