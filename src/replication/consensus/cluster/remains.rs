//! Finds the newest copy of the default database when too many voters have lost their logs.
//!
//! Such a voter has set its files aside and waits for a leader, but its database file can be newer
//! than every surviving log. The nodes only compare their copies; an operator recovers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::EntryPayload;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::members::progress::MembersProgress;
use wallaby_pages::Salvage;
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::peers::call::call;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::recovery::rebuild;
use wallaby_transport::Endpoint;
use wallaby_wal::DeltaHeader;

/// Asks a node for its [`Remains`]. The response is `None` while the node knows a leader, and until
/// it has finished reading its own files.
#[derive(Deserialize, Serialize)]
pub struct RemainsRequest;
wallaby_runtime::request!(Remains, Data, RemainsRequest => Option<Remains>);

/// The position and database hash at which a log or a verified database file ends.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Reach {
    /// The log index of that position. For a database file, this is only a lower bound.
    index: u64,
    hash: Option<u128>,
    earlier_hashes: Vec<u128>,
}

impl Reach {
    /// A log that ends at `index`, with this database hash if that is known.
    #[must_use]
    pub const fn of_log(index: u64, hash: Option<u128>) -> Self {
        Self {
            index,
            hash,
            earlier_hashes: Vec::new(),
        }
    }

    /// A database file with its WAL.
    #[must_use]
    pub fn of_file(file: &Salvage) -> Option<Self> {
        let (last, hash) = file.last_commit()?;
        Some(Self {
            index: last.index,
            hash: Some(hash.0),
            earlier_hashes: file.earlier_hashes().map(|hash| hash.0).collect(),
        })
    }

    /// Whether this copy has all the data of `other`.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        (self.hash.is_some() && self.hash == other.hash) || self.exceeds(other)
    }

    /// Whether this copy has commits that `other` lacks.
    ///
    /// A copy is newer if the current hash of the other copy is among its earlier hashes. That test
    /// takes precedence over the indexes, because the index of a file is only a lower bound.
    #[must_use]
    pub fn exceeds(&self, other: &Self) -> bool {
        let has_passed = |newer: &Self, older: &Self| {
            older
                .hash
                .is_some_and(|hash| newer.earlier_hashes.contains(&hash))
        };
        (has_passed(self, other), self.index) > (has_passed(other, self), other.index)
    }
}

/// The copy of the default database that survives on one node, as a log or a database file.
#[derive(Clone, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Remains {
    has_log: bool,
    reach: Option<Reach>,
    name: String,
    raft_addr: String,
}

/// The result of the last comparison.
#[derive(Default)]
pub struct Survey(Mutex<Found>);

#[derive(Default)]
struct Found {
    own: Option<Remains>,
    all: BTreeSet<Remains>,
    /// The Raft addresses that have given no answer.
    silent: Vec<String>,
}

impl Survey {
    /// Serves [`RemainsRequest`].
    pub fn own(&self) -> Option<Remains> {
        self.0.lock().own.clone()
    }

    /// Whether at least half of the known nodes have no log.
    pub(crate) fn lacks_majority(&self) -> bool {
        let found = self.0.lock();
        let lost = found.all.iter().filter(|node| !node.has_log);
        2 * lost.count() >= found.all.len() + found.silent.len()
    }

    /// Describes a lost quorum, if some node has a database file without a log.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let found = self.0.lock();
        found
            .all
            .iter()
            .find(|node| !node.has_log && node.reach.is_some())?;
        let copies = found.all.iter().rev().map(|node| {
            match (&node.name, node.reach.as_ref().map(|reach| reach.index)) {
                (name, Some(index)) if node.has_log => {
                    format!("{name} has a log up to index {index}")
                }
                (name, Some(index)) => format!("{name} has a database file up to index {index}"),
                (name, None) => format!("{name} has no intact copy"),
            }
        });
        let silent = found
            .silent
            .iter()
            .map(|addr| format!("the copy at {addr} is unknown"));
        let copies = Vec::from_iter(copies.chain(silent)).join("; ");
        let first = if found.silent.is_empty() {
            "Stop"
        } else {
            "Start the missing nodes, and wait until every copy is known. If they are lost, stop"
        };
        // In reverse order, the nodes with a log come first. `reduce` keeps the first of equally
        // recent copies, so a node with a log is preferred to one with only a database file.
        let intact = found
            .all
            .iter()
            .rev()
            .filter_map(|node| Some((node, node.reach.as_ref()?)));
        let (best, _) =
            intact.reduce(|best, next| if next.1.exceeds(best.1) { next } else { best })?;
        let stale = found
            .all
            .iter()
            .filter(|node| node.has_log && *node != best);
        let exceptions = String::from_iter(stale.map(|Remains { name, .. }| {
            format!(" On {name}, instead move everything but databases/ out of that directory.")
        }));
        let file = rebuild::peers_file(&best.name, &best.raft_addr);
        Some(Problem::critical(
            format!("The quorum is lost, because too many voters have lost their logs: {copies}."),
            format!(
                "{first} all nodes, write `{file}` to raft/peers.json in each data directory, and \
                 start them.{exceptions} Commits that this copy lacks are lost, unless the \
                 archive has them. See: wallaby help recovery"
            ),
        ))
    }
}

/// Compares the copies whenever the node has had no leader for a while. Never returns.
pub(crate) async fn survey(
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    endpoint: Endpoint,
    log: Log,
    options: Arc<DatabaseConfig>,
) {
    let me = consensus.member();
    let mut of_file = None;
    let mut leaderless = 0_u64;
    loop {
        Timer::Health.wait().await;
        let has_leader = consensus.known_members().iter().any(|member| member.leader)
            || consensus
                .contact()
                .since_contact()
                .is_some_and(|time| time < TIMEOUT);
        leaderless = if has_leader { 0 } else { leaderless + 1 };
        if leaderless < LEADERLESS_ROUNDS_MIN {
            *progress.remains.0.lock() = Found::default();
            continue;
        }
        let (log, dir) = (log.clone(), options.data_dir.clone());
        let of_log = blocking(move || read_log(&log)).await;
        if of_log.is_none() && of_file.is_none() {
            of_file = Some(blocking(move || read_file(&dir)).await);
        }
        let own = Remains {
            has_log: of_log.is_some(),
            reach: of_log.or(of_file.clone().flatten()),
            name: me.name.clone(),
            raft_addr: me.raft_addr.clone(),
        };
        let mut found = Found {
            own: Some(own.clone()),
            all: [own].into(),
            silent: Vec::new(),
        };
        let members = consensus.known_members().into_iter();
        let mut addrs = BTreeSet::from_iter(members.map(|member| member.raft_addr));
        if addrs.is_empty() {
            addrs.extend(options.join.iter().cloned());
        }
        addrs.remove(&me.raft_addr);
        let calls = addrs.into_iter().map(|addr| {
            let peer = endpoint.peer(&addr, None);
            async move { (addr, call(&peer, &RemainsRequest, TIMEOUT).await) }
        });
        for (addr, reply) in join_all(calls).await {
            match reply {
                Ok(Some(remains)) => found.all.extend([remains]),
                _ => found.silent.push(addr),
            }
        }
        *progress.remains.0.lock() = found;
    }
}

/// The last commit of a log, or else its last entry.
fn read_log(log: &Log) -> Option<Reach> {
    let last = log.last()?.index;
    let commit = (0..=last)
        .rev()
        .take(SEARCHED_ENTRIES_MAX)
        .find_map(|index| {
            let entry = log.read_blocking(index, index, 1).ok()?.pop()?;
            let EntryPayload::Normal(payload) = entry.payload else {
                return None;
            };
            let header = DeltaHeader::peek(&payload.0).filter(|header| header.chunk.is_last())?;
            Some(Reach::of_log(index, Some(header.hash_after.0)))
        });
    commit.or(Some(Reach::of_log(last, None)))
}

fn read_file(dir: &Path) -> Option<Reach> {
    let read = Salvage::read(&rebuild::quarantine(dir)?);
    let read = read.inspect_err(|error| tracing::warn!(%error, "the old database is unusable"));
    Reach::of_file(&read.ok()??)
}

const TIMEOUT: Duration = Duration::from_secs(1);
/// The number of consecutive checks without a leader before the survey starts. A node in an
/// ordinary rebuild finds its leader sooner, and so avoids reading its old database file.
const LEADERLESS_ROUNDS_MIN: u64 = 3;
const SEARCHED_ENTRIES_MAX: usize = 16;
