//! The calls of clients that are under way on this node: who asks for what, what it waits for, and
//! how one is ended.
//!
//! Whoever takes a call from its client has it served by [`CallsUnderWay::serve`]. Below, whoever
//! has it wait says for what ([`waits_with`], [`waits_for_leader`]), and sees whether it
//! [`is_traced`]; without a call, as when another node asks, that says nothing to nobody.

use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures_util::future::{AbortHandle, Abortable};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::caller::Credentials;
use sql::Interest;

tokio::task_local! {
    /// The call that the running task serves.
    static CURRENT: Arc<CallUnderWay>;
}

/// The calls under way on this node.
///
/// Every call comes by here, so it costs no more than a few allocations: no lock that all share,
/// and nothing to wake.
#[derive(Debug)]
pub struct CallsUnderWay {
    /// What the names of this node's calls begin with: they are looked for on all nodes.
    prefix: OnceLock<u32>,
    begun: AtomicUsize,
    /// By number: those of different shards do not wait for each other.
    shards: [Shard; SHARDS],
}

const SHARDS: usize = 64;

/// Calls with their numbers.
type Shard = Mutex<Vec<(usize, Arc<CallUnderWay>)>>;

/// What a client asked for.
#[derive(Clone, Debug)]
pub struct Asked {
    /// Where it calls from.
    pub client: IpAddr,
    /// On whose behalf.
    pub caller: Option<Credentials>,
    /// The client's own name for the call.
    pub request: Option<String>,
    /// How many statements there are.
    pub statements: usize,
    /// The first of them, shortened, without its parameters.
    pub sql: String,
    /// Whether its way through the cluster is traced.
    pub is_traced: bool,
}

/// One call.
#[derive(Debug)]
pub struct CallUnderWay {
    /// What was asked for.
    pub asked: Asked,
    since: Instant,
    stage: Mutex<CallStage>,
    end: AbortHandle,
}

#[derive(Debug, Default)]
enum CallStage {
    #[default]
    Arrived,
    AtLeader,
    Here(Interest),
}

/// A call as it is shown, on every node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CallReport {
    /// By which it can be ended, on any node.
    pub id: String,
    /// The node that the client talks to.
    pub node: String,
    /// Since it arrived.
    pub age_ms: u64,
    /// The client's address.
    pub client: String,
    /// Its user, if there are users.
    pub user: Option<String>,
    /// The client's own name for it.
    pub request: Option<String>,
    /// How many statements it has.
    pub statements: u64,
    /// The first of them.
    pub sql: String,
    /// What it does, or waits for.
    pub state: String,
}

/// A call is listed until this is dropped.
struct Listed<'c> {
    shard: &'c Shard,
    number: usize,
}

impl Default for CallsUnderWay {
    fn default() -> Self {
        Self {
            prefix: OnceLock::new(),
            begun: AtomicUsize::new(0),
            shards: std::array::from_fn(|_| Mutex::default()),
        }
    }
}

impl CallsUnderWay {
    /// Does the work of a call, and lists it meanwhile. `None`: somebody ended it, and the work was
    /// dropped.
    pub async fn serve<T>(
        &self,
        asked: Asked,
        work: impl Future<Output = T>,
    ) -> (Arc<CallUnderWay>, Option<T>) {
        let (end, registration) = AbortHandle::new_pair();
        let call = Arc::new(CallUnderWay {
            asked,
            since: Instant::now(),
            stage: Mutex::default(),
            end,
        });
        let number = self.begun.fetch_add(1, Ordering::Relaxed);
        let shard = &self.shards[number % SHARDS];
        shard.lock().push((number, Arc::clone(&call)));
        let _listed = Listed { shard, number };
        let work = CURRENT.scope(Arc::clone(&call), work);
        let done = Abortable::new(work, registration).await;
        (call, done.ok())
    }

    /// Those that `is_shown` allows, the oldest first. `end`: only the ones of this name, by which
    /// they have ended.
    pub(crate) fn report(
        &self,
        node: &str,
        end: Option<&str>,
        is_shown: impl Fn(&Asked) -> bool,
    ) -> Vec<CallReport> {
        let prefix = self.prefix();
        let calls = self.shards.iter().flat_map(|shard| shard.lock().clone());
        let mut reports = Vec::new();
        for (number, call) in calls.filter(|(_, call)| is_shown(&call.asked)) {
            let (id, asked) = (format!("{prefix:08x}-{number}"), &call.asked);
            if let Some(name) = end {
                if id != name && asked.request.as_deref() != Some(name) {
                    continue;
                }
                call.end.abort();
            }
            reports.push(CallReport {
                id,
                node: node.to_owned(),
                age_ms: u64::try_from(call.since.elapsed().as_millis()).unwrap_or(u64::MAX),
                client: asked.client.to_string(),
                user: asked.caller.as_ref().map(|caller| caller.username.clone()),
                request: asked.request.clone(),
                statements: asked.statements as u64,
                sql: asked.sql.clone(),
                state: call.state().to_owned(),
            });
        }
        reports
    }

    /// Without random numbers two nodes might give the same name, and somebody end the wrong one of
    /// two calls: better than to list none.
    fn prefix(&self) -> u32 {
        let drawn = || getrandom::u32().unwrap_or_default();
        *self.prefix.get_or_init(drawn)
    }
}

impl CallUnderWay {
    /// Whether something of an ended call may be committed all the same.
    pub fn may_be_done(&self) -> bool {
        match &*self.stage.lock() {
            CallStage::Arrived => false,
            CallStage::AtLeader => true,
            CallStage::Here(interest) => interest.is_sealed(),
        }
    }

    fn state(&self) -> &'static str {
        match &*self.stage.lock() {
            CallStage::AtLeader => "is done by the leader",
            CallStage::Here(interest) if interest.is_sealed() => "waits for the quorum",
            CallStage::Here(interest) if interest.has_begun() => "runs",
            CallStage::Arrived | CallStage::Here(_) => "waits for its turn",
        }
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        let mut calls = self.shard.lock();
        let place = calls.iter().position(|(number, _)| *number == self.number);
        place.map(|place| calls.swap_remove(place));
    }
}

/// Whether the running call is traced.
pub(crate) fn is_traced() -> bool {
    CURRENT.try_with(|call| call.asked.is_traced) == Ok(true)
}

/// The running call waits for a request with this interest.
pub(crate) fn waits_with(interest: &Interest) {
    note(|| CallStage::Here(interest.clone()));
}

/// The running call waits for the leader, which is another node.
pub(crate) fn waits_for_leader() {
    note(|| CallStage::AtLeader);
}

fn note(stage: impl FnOnce() -> CallStage) {
    // What another node asks for is listed there.
    let _ = CURRENT.try_with(|call| *call.stage.lock() = stage());
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn asked(request: &str) -> Asked {
        Asked {
            client: Ipv4Addr::LOCALHOST.into(),
            caller: None,
            request: Some(request.to_owned()),
            statements: 1,
            sql: "SELECT 1".to_owned(),
            is_traced: false,
        }
    }

    #[tokio::test]
    async fn a_call_is_ended_by_either_name_and_no_other_is() {
        let calls = CallsUnderWay::default();
        let ended = |name: &str| calls.report("node", Some(name), |_| true).len();
        let looking = async {
            let all = calls.report("node", None, |_| true);
            assert_eq!(all.len(), 2);
            assert_eq!(ended("c"), 0);
            assert_eq!(calls.report("node", Some("a"), |_| false).len(), 0);
            assert_eq!(ended("a"), 1);
            let second = all.iter().find(|call| call.request.as_deref() == Some("b"));
            assert_eq!(ended(&second.unwrap().id), 1);
        };
        // In this order: both are listed when somebody looks.
        let ((_, first), (_, second), ()) = tokio::join!(
            calls.serve(asked("a"), std::future::pending::<()>()),
            calls.serve(asked("b"), std::future::pending::<()>()),
            looking,
        );
        assert_eq!((first, second), (None, None));
        assert_eq!(calls.serve(asked("a"), async { 1 }).await.1, Some(1));
        assert_eq!(calls.report("node", None, |_| true).len(), 0);
    }

    #[tokio::test]
    async fn what_may_be_committed_is_told_from_what_is_certainly_not() {
        let calls = CallsUnderWay::default();
        let (call, _) = calls.serve(asked("a"), async {}).await;
        assert!(!call.may_be_done());
        let interest = Interest::default();
        let (call, _) = calls
            .serve(asked("a"), async { waits_with(&interest) })
            .await;
        assert!(!call.may_be_done());
        let (call, _) = calls.serve(asked("a"), async { waits_for_leader() }).await;
        assert!(call.may_be_done());
        // Without a call nobody minds.
        waits_for_leader();
    }
}
