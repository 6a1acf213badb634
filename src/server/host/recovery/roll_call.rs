//! Finds out which members respond, without relying on a leader or on this node's own log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use crate::error::{DatabaseError, Result};
use crate::peers::messages::{Call as _, GetPresence, HOSTS, Presence, decode, encode};
use crate::peers::nodes::{Nodes, Roster};
use wallaby_transport::{Priority, TransportError};

/// The members of the cluster, as far as the nodes that respond know them.
pub(crate) struct RollCall {
    /// The members that respond, by name.
    pub(crate) survivors: BTreeMap<String, Presence>,
    /// The names of the others, or their addresses if no log has their names.
    pub(crate) silent: Vec<String>,
    pub(crate) roster: Roster,
    /// The names of the voters that the cluster should have.
    pub(crate) voters: Vec<String>,
    /// The voters of the default database.
    voter_sets: Vec<BTreeSet<u64>>,
}

impl RollCall {
    /// Asks every node that this one or any other knows of.
    pub(crate) async fn take(nodes: &Nodes, own: Presence) -> Result<Self> {
        let mut replies = BTreeMap::from([(own.raft_addr.clone(), Ok(Some(own)))]);
        loop {
            let present = replies.values().flatten().flatten();
            let known = present.flat_map(|node| node.members.keys().chain(&node.join));
            let new = known.filter(|addr| !replies.contains_key(*addr)).cloned();
            let new = Vec::from_iter(BTreeSet::from_iter(new));
            if new.is_empty() || replies.len() > NODES_MAX {
                return Self::of(nodes, &replies);
            }
            let asked = join_all(new.iter().map(|addr| ask(nodes, addr))).await;
            replies.extend(new.into_iter().zip(asked));
        }
    }

    fn of(nodes: &Nodes, replies: &BTreeMap<String, Result<Option<Presence>>>) -> Result<Self> {
        let present = || replies.values().flatten().flatten();
        // An empty replacement would hide the original, which may still be part of a quorum.
        for node in present() {
            let is_namesake = |it: &&Presence| it.name == node.name && it.raft_id != node.raft_id;
            if let Some(other) = present().find(is_namesake) {
                return Err(DatabaseError::Invalid(format!(
                    "the nodes at {} and {} both have the ID {}; stop the empty replacement",
                    node.raft_addr, other.raft_addr, node.name
                )));
            }
        }
        let newest = present().filter(|node| node.log_index.is_some());
        let newest = newest.max_by_key(|node| node.log_index);
        // Without a log, no list of members is current, so every known address counts.
        let members = newest.map_or_else(
            || {
                let name = |addr| present().find_map(|node| node.members.get(addr));
                let named = |addr| (String::clone(addr), name(addr).unwrap_or(addr).clone());
                replies.keys().map(named).collect()
            },
            |newest| newest.members.clone(),
        );
        let is_survivor = |node: &&Presence| {
            newest.is_none() || node.awaits_rebuild || members.values().any(|it| *it == node.name)
        };
        let survivors = present().filter(is_survivor);
        let survivors = BTreeMap::from_iter(survivors.map(|it| (it.name.clone(), it.clone())));
        let voters = newest.map(|node| node.standing.voters.clone());
        let voters = voters
            .filter(|voters| !voters.is_empty())
            .unwrap_or_else(|| {
                let is_replica =
                    |name: &String| survivors.get(name).is_some_and(|it| it.is_read_replica);
                let names = members.values().filter(|name| !is_replica(name));
                Vec::from_iter(BTreeSet::from_iter(names.cloned()))
            });
        let mut silent = BTreeSet::new();
        for (addr, name) in members {
            match replies.get(&addr) {
                _ if survivors.contains_key(&name) => {}
                Some(Ok(Some(_))) if newest.is_none() => {}
                Some(Err(error)) => return Err(error.clone()),
                _ => drop(silent.insert(name)),
            }
        }
        let addrs = survivors.values().map(|it| (&it.name, &it.raft_addr));
        Ok(Self {
            roster: nodes.roster_at(addrs),
            voter_sets: newest.map(|it| it.voter_sets.clone()).unwrap_or_default(),
            silent: silent.into_iter().collect(),
            survivors,
            voters,
        })
    }

    /// Whether the default database has a majority of voters that have the same history.
    pub(crate) fn has_quorum(&self) -> bool {
        let intact = self.survivors.values().filter(|node| !node.has_diverged);
        let intact = BTreeSet::from_iter(intact.map(|node| node.raft_id));
        let has_majority = |set: &BTreeSet<u64>| set.intersection(&intact).count() * 2 > set.len();
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(has_majority)
    }

    /// Whether the default database needs a recovery.
    pub(crate) fn is_broken(&self) -> bool {
        !self.has_quorum() || self.any(|node| node.has_diverged || node.standing.is_behind)
    }

    pub(crate) fn any(&self, test: impl Fn(&Presence) -> bool) -> bool {
        self.survivors.values().any(test)
    }

    /// The survivors that have yet to rejoin the default database.
    pub(crate) fn joining(&self) -> Vec<String> {
        let has_joined = |node: &Presence| {
            let is_voter = self
                .voter_sets
                .iter()
                .all(|set| set.contains(&node.raft_id));
            let has_copy = node.log_index.is_some() && !node.awaits_rebuild;
            has_copy && !node.standing.awaits_record && (is_voter || node.is_read_replica)
        };
        let joining = self.survivors.values().filter(|node| !has_joined(node));
        joining.map(|node| node.name.clone()).collect()
    }
}

/// Returns `None` if the node at `addr` is silent, and an error if it responds but cannot take
/// part.
pub(crate) async fn ask(nodes: &Nodes, addr: &str) -> Result<Option<Presence>> {
    let peer = nodes.endpoint(HOSTS).peer(addr, None);
    let body = encode(&GetPresence.to_request());
    match peer.request(0, Priority::Control, body, TIMEOUT).await {
        Ok(reply) => decode::<Result<_>>(&reply)?.map(Some).map_err(|error| {
            DatabaseError::Unavailable(format!(
                "the node at {addr} cannot take part ({error}); it must run this release"
            ))
        }),
        Err(TransportError::Rejected {
            cluster: Some(_), ..
        }) => Err(DatabaseError::Unavailable(format!(
            "the node at {addr} is in another cluster; wait for a recovery that is in progress, or \
             stop that node"
        ))),
        Err(_) => Ok(None),
    }
}

const TIMEOUT: Duration = Duration::from_secs(2);
const NODES_MAX: usize = 1000;
