//! Finds the newest copy of the default database when too many voters have lost their logs.
//!
//! Such a voter has set its files aside and waits for a leader, but its database file can be newer
//! than every surviving log. The nodes only compare their copies; an operator recovers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::progress::MembersProgress;
use pages::Salvage;
use raft_log::log::Log;
use runtime::blocking::blocking;
use runtime::call::call;
use runtime::checks::Problem;
use runtime::config::DatabaseConfig;
use runtime::timers::Timer;
use store::rebuild;
use transport::Endpoint;

/// Asks a node for its [`Remains`]. It has none while it knows a leader, or still reads its files.
#[derive(Deserialize, Serialize)]
pub struct RemainsRequest;
runtime::request!(Remains, Control, RemainsRequest => Option<Remains>);

/// What is left on one node. The best copy is the greatest.
#[derive(Clone, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Remains {
    /// How far the log or the verified database file reaches, if the node has either.
    index: Option<u64>,
    has_log: bool,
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
            .find(|node| !node.has_log && node.index.is_some())?;
        let copies = found
            .all
            .iter()
            .rev()
            .map(|node| match (&node.name, node.index) {
                (name, Some(index)) if node.has_log => {
                    format!("{name} has a log up to index {index}")
                }
                (name, Some(index)) => format!("{name} has a database file up to index {index}"),
                (name, None) => format!("{name} has no intact copy"),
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
        let best = found.all.last()?;
        let file = rebuild::peers_file(&best.name, &best.raft_addr);
        Some(Problem::critical(
            format!("The quorum is lost, because too many voters have lost their logs: {copies}."),
            format!(
                "{first} all nodes, write `{file}` to raft/peers.json in each data directory, and \
                 start them. Commits that this copy lacks are lost, unless the archive has them. \
                 See: wallaby help recovery"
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
    let mut file_index = None;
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
        let log_index = log.last().map(|last| last.index);
        if log_index.is_none() && file_index.is_none() {
            let dir = options.data_dir.clone();
            file_index = Some(blocking(move || read_file(&dir)).await);
        }
        let own = Remains {
            index: log_index.or(file_index.flatten()),
            has_log: log_index.is_some(),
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

fn read_file(dir: &Path) -> Option<u64> {
    let read = Salvage::read(&rebuild::quarantine(dir)?);
    let read = read.inspect_err(|error| tracing::warn!(%error, "the old database is unusable"));
    Some(read.ok()??.applied().index)
}

const TIMEOUT: Duration = Duration::from_secs(1);
/// An ordinary rebuild finds its leader sooner, and so does not read the old database again.
const LEADERLESS_ROUNDS_MIN: u64 = 3;
