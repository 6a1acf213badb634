//! Chooses the nodes of a database: in as many zones as possible, and then the least loaded.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{DatabaseError, Result};
use crate::peers::nodes::NodeList;
use crate::record::DatabaseRecord;

pub(crate) const TOO_FEW_VOTERS: &str = "too few voters are reachable and have disk space";

/// A voter that is not being removed.
struct Candidate<'a> {
    /// The node's zone, or the node's name if it has no zone.
    zone: &'a str,
    replicas: usize,
    /// Whether the node can take another replica now.
    is_available: bool,
}

/// Plans replicas for one moment of the cluster. Each plan counts toward the later ones.
pub(crate) struct Placement<'a> {
    nodes: &'a NodeList,
    candidates: BTreeMap<&'a str, Candidate<'a>>,
    /// The number of replicas that a database should have.
    wanted: usize,
}

impl<'a> Placement<'a> {
    pub(crate) fn new(nodes: &'a NodeList, load: &BTreeMap<String, usize>) -> Self {
        let voters = nodes
            .0
            .iter()
            .filter(|(name, node)| node.member.voter && !nodes.is_draining(name));
        let candidates = voters.map(|(name, node)| {
            let candidate = Candidate {
                zone: node.report.zone.as_ref().unwrap_or(name),
                replicas: load.get(name).copied().unwrap_or(0),
                is_available: node.is_reachable && !node.report.has_disk_problem,
            };
            (name.as_str(), candidate)
        });
        let candidates: BTreeMap<_, _> = candidates.collect();
        Self {
            nodes,
            wanted: nodes.replicas().min(candidates.len()),
            candidates,
        }
    }

    /// The nodes of a new group. The first is one of `bootstrappers`, unless that is empty.
    pub(crate) fn for_new_group(
        &mut self,
        record: &DatabaseRecord,
        bootstrappers: &[String],
    ) -> Result<Vec<String>> {
        let reachable = bootstrappers
            .iter()
            .filter(|bootstrapper| self.nodes.is_reachable(bootstrapper));
        let load = |name: &&String| {
            self.candidates
                .get(name.as_str())
                .map_or(usize::MAX, |candidate| candidate.replicas)
        };
        let mut chosen = Vec::from_iter(reachable.min_by_key(load).map(String::as_str));
        if chosen.is_empty() && !bootstrappers.is_empty() {
            return Err(DatabaseError::unavailable(
                "no node that has the data is reachable",
            ));
        }
        self.fill(record, &mut chosen);
        if chosen.len() * 2 <= self.wanted {
            return Err(DatabaseError::unavailable(TOO_FEW_VOTERS));
        }
        if bootstrappers.is_empty() {
            chosen.sort_by_key(|name| record.uuid.hash_with(name));
        }
        Ok(self.count(record, &chosen))
    }

    /// The nodes that a group must move to: to end a move, to replace a lost or draining replica,
    /// or to get the wanted number of them.
    pub(crate) fn repair(&mut self, record: &DatabaseRecord) -> Option<Vec<String>> {
        let group = record.group?;
        // A lost replica is repaired in place only if no other node can take it.
        let has = |name: &str| {
            record.nodes.iter().any(|node| node == name)
                && (!self.nodes.has_lost(name, group) || self.candidates.len() == self.wanted)
        };
        let stays = |name: &&str| {
            self.candidates
                .get(name)
                .is_some_and(|candidate| candidate.is_available || has(name))
        };
        let mut chosen: Vec<&str> = record
            .planned()
            .iter()
            .map(String::as_str)
            .filter(stays)
            .collect();
        self.fill(record, &mut chosen);
        while chosen.len() > self.wanted && self.is_stable() {
            let worst =
                (0..chosen.len()).max_by_key(|index| self.cost(record, &chosen, chosen[*index]))?;
            chosen.remove(worst);
        }
        // A draining node keeps its replica until another one can take it.
        for name in &record.nodes {
            let is_intact = !self.nodes.has_lost(name, group);
            if chosen.len() < self.wanted.max(1) && is_intact && !chosen.contains(&name.as_str()) {
                chosen.push(name);
            }
        }
        chosen.sort_unstable();
        let is_broken =
            |name: &&str| self.nodes.is_healthy(name) && self.nodes.has_lost(name, group);
        let is_needed = chosen != record.nodes || chosen.iter().any(is_broken);
        let is_possible = self.nodes.has_quorum(&record.nodes, group);
        let waits = record.is_repair() && !chosen.iter().all(|name| self.nodes.is_reachable(name));
        let moves = (is_needed && is_possible) || !(record.target.is_empty() || waits);
        (moves && !chosen.is_empty()).then(|| self.count(record, &chosen))
    }

    /// Replaces one node of a healthy group, if that gains a zone or evens out the load.
    pub(crate) fn improve(&mut self, record: &DatabaseRecord) -> Option<Vec<String>> {
        let current: Vec<&str> = record.nodes.iter().map(String::as_str).collect();
        let worst = *current
            .iter()
            .max_by_key(|name| self.cost(record, &current, name))?;
        let mut chosen = current.clone();
        chosen.retain(|name| *name != worst);
        self.fill(record, &mut chosen);
        let from = self.candidates.get(worst)?;
        let to = self.candidates.get(chosen.last()?)?;
        // The margin keeps databases in place while others are created and deleted.
        let is_uneven = from.replicas > to.replicas + to.replicas / 20 + 1;
        let is_better = (self.zones(&chosen), is_uneven) > (self.zones(&current), false);
        chosen.sort_unstable();
        let is_possible =
            chosen.len() == current.len() && self.nodes.has_quorum(&record.nodes, record.group?);
        (is_better && is_possible).then(|| self.count(record, &chosen))
    }

    /// Whether every candidate is up and has reported, so that moves are free of risk.
    pub(crate) fn is_stable(&self) -> bool {
        let is_ready = |name: &&str| {
            self.nodes
                .0
                .get(*name)
                .is_some_and(|node| node.is_reachable && node.report.has_inventory)
        };
        self.candidates.keys().all(is_ready)
    }

    fn fill<'b>(&self, record: &DatabaseRecord, chosen: &mut Vec<&'b str>)
    where
        'a: 'b,
    {
        while chosen.len() < self.wanted {
            // A node with a tombstone is about to remove the replica that it would get.
            let has_tombstone = |name: &str| {
                record.tombstones.iter().any(|tombstone| {
                    tombstone.node == name
                        && Some(tombstone.group) == record.key().map(|key| key.id)
                })
            };
            let free = self.candidates.iter().filter(|(name, candidate)| {
                candidate.is_available && !chosen.contains(name) && !has_tombstone(name)
            });
            match free.min_by_key(|(name, _)| self.cost(record, chosen, name)) {
                Some((name, _)) => chosen.push(name),
                None => return,
            }
        }
    }

    /// The cost of a replica on the node `name`, beside those on `chosen`. The cheapest node is
    /// reachable, shares its zone with the fewest others, and has the fewest replicas.
    fn cost(
        &self,
        record: &DatabaseRecord,
        chosen: &[&str],
        name: &str,
    ) -> (bool, usize, usize, u64) {
        let neighbors = chosen
            .iter()
            .filter(|other| **other != name && self.zone(other) == self.zone(name));
        let replicas = self
            .candidates
            .get(name)
            .map_or(usize::MAX, |candidate| candidate.replicas);
        (
            !self.nodes.is_reachable(name),
            neighbors.count(),
            replicas,
            record.uuid.hash_with(name),
        )
    }

    fn zone(&self, name: &str) -> Option<&str> {
        self.candidates.get(name).map(|candidate| candidate.zone)
    }

    fn zones(&self, names: &[&str]) -> usize {
        names
            .iter()
            .map(|name| self.zone(name))
            .collect::<BTreeSet<_>>()
            .len()
    }

    fn count(&mut self, record: &DatabaseRecord, chosen: &[&str]) -> Vec<String> {
        for (name, candidate) in &mut self.candidates {
            let had = record.planned().iter().any(|node| node == name);
            let replicas = candidate.replicas + usize::from(chosen.contains(name));
            candidate.replicas = replicas.saturating_sub(had.into());
        }
        chosen.iter().map(ToString::to_string).collect()
    }
}
