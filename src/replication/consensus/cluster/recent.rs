//! Exchanges recent events and samples of metrics between the nodes, in the group of the default
//! database. An idle cluster sends nothing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use wallaby_runtime::peers::call::{Call, call};
use wallaby_runtime::request;
use wallaby_runtime::status::events::{Event, Events};
use wallaby_runtime::tasks::Tasks;
use wallaby_store::apply::applied_state::AppliedStateTracker;

request!(Events, Data, EventsRequest => Vec<Event>);
request!(Samples, Data, SamplesRequest => Vec<String>);

/// Delivers events to a peer, or asks for those that it knows.
#[derive(Debug, Deserialize, Serialize)]
pub enum EventsRequest {
    /// Asks for all events that the peer knows.
    List,
    /// Delivers new events. The response is empty.
    Add(Vec<Event>),
}

/// Asks a peer for its samples of metrics.
#[derive(Debug, Deserialize, Serialize)]
pub struct SamplesRequest;

/// Serves a peer's request from this node's `events`.
pub fn serve_events(events: &Events, request: EventsRequest) -> Vec<Event> {
    match request {
        EventsRequest::List => events.list(),
        EventsRequest::Add(new) => {
            events.merge(new);
            Vec::new()
        }
    }
}

/// Sends this node's events to the other members, so that they outlive it.
pub(crate) async fn publish_events(consensus: Arc<Consensus>, tasks: Tasks, events: Arc<Events>) {
    loop {
        let request = EventsRequest::Add(events.take_unsent().await);
        let sender = Arc::clone(&consensus);
        // A member that is down must not delay the next events.
        let sending = async move { drop(ask_others(&sender, &request).await) };
        tasks.spawn("send events", sending);
        tokio::time::sleep(PUBLISH_PAUSE).await;
    }
}

/// Fetches the events from before this node started, so that they survive a rolling restart.
pub(crate) async fn inherit_events(
    consensus: Arc<Consensus>,
    applied_state: Arc<AppliedStateTracker>,
    events: Arc<Events>,
) {
    // A new node knows no members before it has the database.
    let mut applied = applied_state.watch();
    if applied
        .wait_for(|applied| applied.data.is_some())
        .await
        .is_ok()
    {
        fetch_events(&consensus, &events).await;
    }
}

/// Adds the events that the other members know.
pub async fn fetch_events(consensus: &Consensus, events: &Events) {
    for (_, listed) in ask_others(consensus, &EventsRequest::List).await {
        events.merge(listed.unwrap_or_default());
    }
}

/// Returns the name of each other member, and its response if that arrived in time.
pub async fn ask_others<C: Call + Sync>(
    consensus: &Consensus,
    request: &C,
) -> Vec<(String, Option<C::Response>)> {
    let mut members = consensus.known_members();
    members.retain(|member| member.raft_id != consensus.raft_id());
    let calls = members.into_iter().map(|member| async move {
        let peer = consensus.peer(&member);
        (member.name, call(&peer, request, TIMEOUT).await.ok())
    });
    join_all(calls).await
}

const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after each send, which limits the request rate during a burst of events.
const PUBLISH_PAUSE: Duration = Duration::from_millis(100);
