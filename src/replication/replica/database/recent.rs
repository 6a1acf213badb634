//! The recent events and metrics of all nodes.

use crate::slot::Slot;
use wallaby_consensus::cluster::recent::{SamplesRequest, ask_others, fetch_events};
use wallaby_runtime::status::events::Event;
use wallaby_transport::BoxFuture;

/// What the members of the default database remember. Reading it needs no leader or quorum.
#[derive(Clone, Copy)]
pub struct Recent<'a> {
    pub(super) slot: &'a Slot,
}

impl<'a> Recent<'a> {
    /// The events of all databases that any reachable member knows, newest first.
    #[must_use]
    pub fn events(self) -> BoxFuture<'a, Vec<Event>> {
        Box::pin(async move {
            let events = &self.slot.resources.authorizer.events;
            if let Ok(replica) = self.slot.replica() {
                fetch_events(&replica.group.consensus, events).await;
            }
            events.list()
        })
    }

    /// Adds a sample of this node's metrics, and keeps the last `count_max`. A sample is text, so
    /// that a release can add metrics without changing the protocol.
    pub fn add_sample(self, sample: String, count_max: usize) {
        let mut samples = self.slot.samples.lock();
        samples.push(sample);
        if samples.len() > count_max {
            samples.remove(0);
        }
    }

    /// The name and the samples of each member, starting with this node. A member that does not
    /// respond has `None`.
    #[must_use]
    pub fn samples(self) -> BoxFuture<'a, Vec<(String, Option<Vec<String>>)>> {
        Box::pin(async move {
            let own = self.slot.samples.lock().clone();
            let mut all = vec![(self.slot.membership.member.name.clone(), Some(own))];
            if let Ok(replica) = self.slot.replica() {
                all.extend(ask_others(&replica.group.consensus, &SamplesRequest).await);
            }
            all
        })
    }
}
