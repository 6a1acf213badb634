//! `wallaby init`: starts a cluster of nodes that wait for it.
//!
//! The node that receives the request passes it to the *coordinator*: the founding node with the
//! lowest Raft ID. That node handles one request at a time, so concurrent ones create one cluster.
//!
//! 1. Every founding node confirms that it is empty, and that it can read the source. Until all
//!    have, nothing is changed.
//! 2. The coordinator saves a new cluster ID. Every node saves the source, and adopts that ID.
//! 3. The coordinator initializes Raft, as it does for `--bootstrap-expect`.
//!
//! If step 2 is interrupted, the nodes keep waiting, and the next request repeats it with the same
//! ID. A node never adopts a second ID, so no node can found two clusters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::Slot;
use super::state::SlotState;
use wallaby_api::init::{InitRequest, InitResponse, Outcome, Source};
use wallaby_consensus::peers::wire::WireMember;
use wallaby_runtime::auth::{Credentials, Permission};
use wallaby_runtime::config::bootstrap::{ArchiveFacts, Initializer, InitializerError};
use wallaby_runtime::peers::call::{CallError, call};
use wallaby_runtime::request;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_transport::{BoxFuture, TransportError};
use wallaby_wal::ClusterId;

/// One step of an operator's request, for another node.
#[derive(Deserialize, Serialize)]
pub(crate) struct InitMessage {
    step: Step,
    request: InitRequest,
    caller: Option<Credentials>,
}
request!(Init, Control, InitMessage => Result<Reply, RequestError>);

#[derive(Clone, Copy, Deserialize, Serialize)]
enum Step {
    /// Report the node's state.
    Describe,
    /// Coordinate the request.
    Coordinate,
    /// Check the source, and the node's own archive.
    Check,
    /// Save the source, and adopt this cluster ID.
    Prepare(u128),
}

/// The response to each [`Step`].
#[derive(Deserialize, Serialize)]
pub(crate) enum Reply {
    Described(Founder),
    Coordinated(InitResponse),
    Checked(Option<ArchiveFacts>),
    Prepared,
}

/// A node that is to found the cluster.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Founder {
    raft_id: u64,
    member: WireMember,
    state: State,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum State {
    /// The node has no cluster ID.
    Empty,
    /// The node has generated a cluster ID, but has not initialized Raft.
    Coordinating,
    /// The node has another node's cluster ID, but no log.
    Adopted,
    /// The node has a log.
    Member {
        /// Whether its cluster was started from the source of this request.
        has_source: bool,
    },
}

/// Why `init` is rejected. None of these changes a node.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
enum InitError {
    #[error(
        "the cluster exists, and was not started from this source, so nothing was changed; `init` \
         is for empty nodes that are in their own --join list"
    )]
    OtherSource,
    #[error(
        "node {0} belongs to a cluster whose members do not respond; start them, or empty the data \
         directories of all nodes"
    )]
    Taken(String),
    #[error("node {0} has not opened its data yet; `wallaby status` on that node says why")]
    Starting(String),
    #[error("node {0} is a read replica; name only voters in --nodes")]
    NonVoter(String),
    #[error("two nodes have the ID {0}; give each its own --node-id")]
    SameName(String),
    #[error("the nodes' --join does not name all founding nodes; name them with --nodes")]
    UnknownFounders,
    #[error(
        "--nodes must name most of the {0} nodes in --join, because the others may have a cluster \
         already; start more nodes, or remove the lost ones from --join"
    )]
    Minority(usize),
    #[error("the nodes have different archives, {0} and {1}; give them the same --archive")]
    DifferentArchives(String, String),
    #[error("a node is starting a cluster by itself; repeat the request")]
    NotWaiting,
    #[error(
        "the running cluster {0} has a node that these nodes know; let them --join it, or stop it"
    )]
    OtherCluster(ClusterId),
    #[error(
        "the cluster that wrote the archive still runs at {0}; stop it, or make a copy with --copy"
    )]
    OriginalRuns(String),
}

impl From<InitError> for RequestError {
    fn from(error: InitError) -> Self {
        match error {
            // A concurrent request may have got further since the nodes were described.
            InitError::NotWaiting | InitError::Starting(_) | InitError::Taken(_) => {
                Self::NotReady(error.to_string())
            }
            _ => Self::InvalidInput(error.to_string()),
        }
    }
}

/// One operator's request on one node.
pub(crate) struct Init<'a> {
    pub(crate) slot: &'a Slot,
    pub(crate) request: InitRequest,
    pub(crate) caller: Option<Credentials>,
}

/// The founding nodes by their listed addresses, with an error for each that has not responded.
type Founders = BTreeMap<String, Result<Founder, RequestError>>;

impl Init<'_> {
    /// Passes an operator's request to its coordinator.
    pub(crate) async fn run(&self) -> Result<InitResponse, RequestError> {
        let founders = self.describe_all().await;
        let Some(coordinator) = decide(&founders, self.request.source.is_some())? else {
            return Ok(response(Outcome::Exists, &founders, None));
        };
        let search = &self.slot.membership.search;
        if self.request.nodes.is_empty() && !search.names_founders(founders.len()) {
            return Err(InitError::UnknownFounders.into());
        } else if founders.len() * 2 <= search.join.len() {
            return Err(InitError::Minority(search.join.len()).into());
        }
        match self.send(coordinator, Step::Coordinate).await? {
            Reply::Coordinated(response) => Ok(response),
            _ => Err(unexpected()),
        }
    }

    async fn coordinate(&self) -> Result<InitResponse, RequestError> {
        let membership = &self.slot.membership;
        let _turn = self.slot.init_turn.lock().await;
        let founders = self.describe_all().await;
        let Some(coordinator) = decide(&founders, self.request.source.is_some())? else {
            return Ok(response(Outcome::Exists, &founders, None));
        };
        if founders[coordinator].as_ref().ok().map(|it| it.raft_id) != Some(membership.raft_id()) {
            let reason = "a node has restarted without its data; repeat the request";
            return Err(RequestError::NotReady(reason.to_owned()));
        }
        let archive = common_archive(self.send_to_all(&founders, Step::Check).await?)?;
        self.check_no_other_cluster(archive.as_ref()).await?;
        if self.request.dry_run {
            return Ok(response(Outcome::Possible, &founders, archive));
        }
        if !membership.await_init() {
            return Err(InitError::NotWaiting.into());
        }
        let cluster = membership.begin_bootstrap(&self.slot.endpoint);
        let cluster = cluster.map_err(|error| RequestError::Failed(error.to_string()))?;
        self.send_to_all(&founders, Step::Prepare(cluster.0))
            .await?;
        let members = founders.values().flatten().cloned();
        membership.complete_bootstrap(members.map(|it| (it.raft_id, it.member.into())).collect());
        Ok(response(Outcome::Created, &founders, archive))
    }

    /// Looks for a cluster at the nodes of `--join`, which need not all be founding nodes, and for
    /// the cluster that is to be recovered.
    async fn check_no_other_cluster(
        &self,
        archive: Option<&ArchiveFacts>,
    ) -> Result<(), InitError> {
        let (membership, endpoint) = (&self.slot.membership, &self.slot.endpoint);
        let found = membership
            .cluster_at(endpoint, &membership.search.join)
            .await;
        if let Some(other) = found.filter(|found| Some(*found) != membership.cluster()) {
            return Err(InitError::OtherCluster(other));
        }
        if let Some((cluster, addr)) = archive.and_then(|archive| archive.replaced.clone())
            && membership
                .cluster_at(endpoint, std::slice::from_ref(&addr))
                .await
                == Some(ClusterId(cluster))
        {
            return Err(InitError::OriginalRuns(addr));
        }
        Ok(())
    }

    async fn describe_all(&self) -> Founders {
        let own = std::slice::from_ref(&self.slot.membership.member.raft_addr);
        let lists = [&self.request.nodes, &self.slot.membership.search.join];
        let addrs = lists.into_iter().find(|list| !list.is_empty());
        // A node without `--join` has started a cluster by itself, or is about to.
        let described = addrs
            .map_or(own, Vec::as_slice)
            .iter()
            .map(|addr| async move {
                let founder = match self.send(addr, Step::Describe).await {
                    Ok(Reply::Described(founder)) => Ok(founder),
                    Ok(_) => Err(unexpected()),
                    Err(error) => Err(error),
                };
                (addr.clone(), founder)
            });
        join_all(described).await.into_iter().collect()
    }

    async fn send_to_all(
        &self,
        founders: &Founders,
        step: Step,
    ) -> Result<Vec<Reply>, RequestError> {
        let replies = join_all(founders.keys().map(|addr| self.send(addr, step))).await;
        replies.into_iter().collect()
    }

    /// Runs a step on the node at `addr`, which may be this one. Boxed, because steps send steps.
    fn send<'s>(&'s self, addr: &'s str, step: Step) -> BoxFuture<'s, Result<Reply, RequestError>> {
        Box::pin(async move {
            if addr == self.slot.membership.member.raft_addr {
                return self.serve(step).await;
            }
            let mut message = InitMessage {
                step,
                request: self.request.clone(),
                caller: self.caller.clone(),
            };
            // The nodes may have different lists, and the coordinator must use this one's.
            if message.request.nodes.is_empty() {
                message
                    .request
                    .nodes
                    .clone_from(&self.slot.membership.search.join);
            }
            let timeout = match step {
                Step::Describe => DESCRIBE_TIMEOUT,
                Step::Check | Step::Prepare(_) => SOURCE_TIMEOUT,
                Step::Coordinate => 3 * SOURCE_TIMEOUT,
            };
            let peer = self.slot.endpoint.peer(addr, None);
            let mut result = call(&peer, &message, timeout).await;
            // Each side closes the connection when it adopts the cluster ID. Steps are idempotent.
            for _ in 0..2 {
                if matches!(
                    result,
                    Err(CallError::Transport(TransportError::Closed { .. }))
                ) {
                    result = call(&peer, &message, timeout).await;
                }
            }
            match result {
                Ok(reply) => reply,
                Err(CallError::Transport(TransportError::Rejected {
                    cluster: Some(other),
                    ..
                })) => Err(InitError::OtherCluster(other).into()),
                Err(error) => Err(RequestError::NotReady(format!(
                    "the node at {addr} does not respond ({error}); start it, or name the founding \
                     nodes with --nodes"
                ))),
            }
        })
    }

    async fn serve(&self, step: Step) -> Result<Reply, RequestError> {
        match step {
            Step::Describe => self.describe().await.map(Reply::Described),
            Step::Coordinate => self.coordinate().await.map(Reply::Coordinated),
            Step::Check => {
                let dial = self.slot.endpoint.last_misdirected_dial();
                if let Some(dial) = dial.filter(|dial| dial.at.elapsed() < DIAL_AGE_MAX) {
                    return Err(InitError::OtherCluster(dial.cluster).into());
                }
                self.with_initializer(|it, source| it.check(source))
                    .await
                    .map(Reply::Checked)
            }
            Step::Prepare(cluster) => {
                let own = self.slot.membership.cluster();
                if let Some(other) = own.filter(|own| own.0 != cluster) {
                    return Err(InitError::OtherCluster(other).into());
                } else if matches!(self.describe().await?.state, State::Member { .. }) {
                    return Err(InitError::OtherSource.into());
                } else if !self.slot.membership.await_init() {
                    return Err(InitError::NotWaiting.into());
                }
                self.with_initializer(|it, source| it.prepare(source))
                    .await?;
                let adopted = self.slot.membership.adopt(cluster);
                adopted.map_err(|error| self.rejected(&error))?;
                // Doing this later could break the connection that is to carry the outcome.
                let assigned = self.slot.endpoint.assign(ClusterId(cluster));
                assigned.map_err(|error| self.rejected(&error))?;
                Ok(Reply::Prepared)
            }
        }
    }

    async fn describe(&self) -> Result<Founder, RequestError> {
        let membership = &self.slot.membership;
        let state = if membership.is_bootstrap_complete() || self.has_log()? {
            let has_source = self.with_initializer(|it, source| {
                Ok(source.is_some_and(|source| it.is_prepared(source)))
            });
            State::Member {
                has_source: has_source.await?,
            }
        } else if membership.is_bootstrapper() {
            State::Coordinating
        } else if membership.cluster().is_some() {
            State::Adopted
        } else {
            State::Empty
        };
        Ok(Founder {
            raft_id: membership.raft_id(),
            member: membership.member.clone().into(),
            state,
        })
    }

    /// Fails while the node cannot tell. A member that is still reading its files would otherwise
    /// pass for a founder of a new cluster.
    fn has_log(&self) -> Result<bool, RequestError> {
        let slot = self.slot;
        let is_empty =
            slot.membership.cluster().is_none() || slot.is_pristine.load(Ordering::Acquire);
        match slot.cell.state() {
            SlotState::Open(replica) => Ok(replica.store.log.last().is_some()),
            SlotState::Opening if is_empty => Ok(false),
            _ => Err(InitError::Starting(slot.membership.member.name.clone()).into()),
        }
    }

    async fn with_initializer<T: Send + 'static>(
        &self,
        work: fn(&dyn Initializer, Option<&Source>) -> Result<T, InitializerError>,
    ) -> Result<T, RequestError> {
        let initializer = self.slot.options.initializer.as_ref().map(Arc::clone);
        let initializer = initializer.ok_or(InitError::NotWaiting)?;
        let source = self.request.source.clone();
        let done = blocking(move || work(&*initializer, source.as_ref())).await;
        done.map_err(|error| self.rejected(&error))
    }

    fn rejected(&self, cause: &dyn std::fmt::Display) -> RequestError {
        let name = &self.slot.membership.member.name;
        RequestError::InvalidInput(format!("node {name}: {cause}"))
    }
}

/// Serves a step for the node at `addr`, if the operator has the permissions on this node too.
pub(super) async fn serve_peer(
    slot: &Slot,
    addr: &str,
    message: InitMessage,
) -> Result<Reply, RequestError> {
    let init = Init {
        slot,
        request: message.request,
        caller: message.caller,
    };
    for permission in [&[Permission::Join], &[Permission::Load]] {
        let admitted = slot.gate.admit(addr, init.caller.as_ref(), permission);
        admitted.await.map_err(|error| init.rejected(&error))?;
    }
    init.serve(message.step).await
}

/// Returns the address of the coordinator, or `None` if the cluster exists.
fn decide(founders: &Founders, has_source: bool) -> Result<Option<&str>, RequestError> {
    let states = Vec::from_iter(founders.values().flatten().map(|founder| founder.state));
    if states.iter().any(|it| matches!(it, State::Member { .. })) {
        let is_same = !has_source || states.contains(&State::Member { has_source });
        return is_same.then_some(None).ok_or(InitError::OtherSource.into());
    }
    let mut all = Vec::new();
    for (addr, founder) in founders {
        all.push((addr, founder.as_ref().map_err(RequestError::clone)?));
    }
    for (_, founder) in &all {
        let (raft_id, member, state) = (founder.raft_id, &founder.member, founder.state);
        let is_namesake = |it: &Founder| it.member.name == member.name && it.raft_id != raft_id;
        if member.replica {
            return Err(InitError::NonVoter(member.name.clone()).into());
        } else if all.iter().any(|(_, other)| is_namesake(other)) {
            return Err(InitError::SameName(member.name.clone()).into());
        } else if state == State::Adopted && !states.contains(&State::Coordinating) {
            return Err(InitError::Taken(member.name.clone()).into());
        }
    }
    let rank = |founder: &Founder| (founder.state != State::Coordinating, founder.raft_id);
    let coordinator = all.into_iter().min_by_key(|(_, founder)| rank(founder));
    Ok(coordinator.map(|(addr, _)| addr.as_str()))
}

/// The source that all nodes have checked. Any of them may become the leader that restores it.
fn common_archive(replies: Vec<Reply>) -> Result<Option<ArchiveFacts>, RequestError> {
    let mut common: Option<ArchiveFacts> = None;
    for reply in replies {
        let Reply::Checked(archive) = reply else {
            return Err(unexpected());
        };
        if let (Some(one), Some(other)) = (common, &archive)
            && one.summary.url != other.summary.url
        {
            let other = other.summary.url.clone();
            return Err(InitError::DifferentArchives(one.summary.url, other).into());
        }
        common = archive;
    }
    Ok(common)
}

fn response(outcome: Outcome, founders: &Founders, archive: Option<ArchiveFacts>) -> InitResponse {
    let names = founders.values().flatten().map(|it| it.member.name.clone());
    InitResponse {
        outcome,
        nodes: names.collect(),
        archive: archive.map(|archive| archive.summary),
    }
}

fn unexpected() -> RequestError {
    RequestError::Failed("a node has sent an unexpected response".to_owned())
}

const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Covers the retries of several requests to an object store.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The voters of a running cluster dial a missing member more often than this.
const DIAL_AGE_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: State = State::Member { has_source: false };
    const RESTORED: State = State::Member { has_source: true };

    /// Decides for the nodes `a`, `b` and `c`, whose Raft IDs fall. `None` is a silent node.
    fn decided(states: [Option<State>; 3], has_source: bool) -> String {
        let founders = ["a", "b", "c"].into_iter().zip([3, 2, 1]).zip(states);
        let founders = founders.map(|((name, raft_id), state)| {
            let member = WireMember {
                name: name.to_owned(),
                ..WireMember::default()
            };
            let founder = state.map(|state| Founder {
                raft_id,
                member,
                state,
            });
            (
                name.to_owned(),
                founder.ok_or(RequestError::NotReady("silent".to_owned())),
            )
        });
        match decide(&founders.collect(), has_source) {
            Ok(coordinator) => format!("coordinator {}", coordinator.unwrap_or("none")),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn cluster_starts_only_if_every_node_responds_and_none_has_one() {
        use State::{Adopted, Coordinating, Empty};
        for (states, has_source, expected) in [
            ([Some(Empty); 3], false, "coordinator c"),
            (
                [Some(Coordinating), Some(Adopted), Some(Empty)],
                true,
                "coordinator a",
            ),
            ([Some(Empty), None, Some(Empty)], false, "silent"),
            ([None, Some(Adopted), Some(Empty)], false, "silent"),
            (
                [Some(Empty), Some(Adopted), Some(Empty)],
                false,
                "node b belongs to a cluster",
            ),
            ([Some(MEMBER), None, Some(Empty)], false, "coordinator none"),
            ([Some(RESTORED), None, None], false, "coordinator none"),
            (
                [Some(MEMBER), Some(RESTORED), None],
                true,
                "coordinator none",
            ),
            (
                [Some(MEMBER), Some(Empty), Some(Empty)],
                true,
                "not started from this source",
            ),
        ] {
            let found = decided(states, has_source);
            assert!(found.contains(expected), "{states:?}: {found}");
        }
    }
}
