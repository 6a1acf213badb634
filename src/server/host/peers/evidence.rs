//! What a node reports about its replicas, from which the judge derives the status.
//!
//! Nodes answer at different moments, while databases are written, wake and sleep. Their current
//! indexes can therefore not be compared. Instead, each replica also names the indexes that it had
//! [`RECENT`] ago. These are *due*: every other replica, and the archive, must have reached them.
//!
//! A replica that sleeps and is clean has no entry, because nothing is due in its group.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use wallaby_replica::Database;

/// How long evidence stays valid. The promises allow 10 s, which includes asking and answering.
pub(crate) const RECENT: Duration = Duration::from_secs(8);

/// A replica that is open, is dirty, or has only just become clean. The default value stands for
/// one that is suspect.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct ReplicaEvidence {
    pub(crate) raft_id: Option<u64>,
    /// The nodes of the voters by Raft ID. A joint configuration has two sets.
    pub(crate) voters: Vec<BTreeMap<u64, String>>,
    pub(crate) applied_index: u64,
    /// The index up to which this replica knows that the archive can be restored.
    pub(crate) archived_index: u64,
    /// The age of the first commit after `archived_index`, if this replica has led since.
    pub(crate) unarchived_for: Option<Duration>,
    /// `None` until the replica has had a leader, because it does not know what is committed. Also
    /// `None` until its node has read the catalog.
    pub(crate) due: Option<Indexes>,
    /// Whether `due` is younger than [`RECENT`], because the replica has no older record.
    pub(crate) is_provisional: bool,
    pub(crate) is_open: bool,
    pub(crate) is_leader: bool,
    /// Whether the replica is open, and has had no leader recently.
    pub(crate) is_leaderless: bool,
    /// Whether the replica is open, and has not been idle for long enough to be evicted recently.
    pub(crate) is_pinned: bool,
    /// The name of the pinned database, and what pins it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) holder: Option<String>,
}

/// The progress of a replica.
#[derive(Clone, Copy, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Indexes {
    /// The last applied entry.
    pub(crate) applied: u64,
    /// The last entry that has changed the database.
    pub(crate) commit: u64,
}

/// The recent states of one replica. The history continues while the replica sleeps dirty.
#[derive(Default)]
pub(crate) struct History {
    /// The fields that do not depend on the time.
    latest: ReplicaEvidence,
    commit_index: u64,
    samples: VecDeque<(Instant, Indexes)>,
    /// Since when the replica has known what is committed.
    known_since: Option<Instant>,
    /// Whether the replica was clean until `known_since`.
    was_clean: bool,
    /// When the replica has opened or last had a leader, or `None` while it is closed.
    led_at: Option<Instant>,
    has_unarchived_commit: bool,
    unarchived_since: Option<Instant>,
}

impl History {
    /// Starts over from a state that all replicas and the archive have.
    pub(crate) fn mark_clean(&mut self) {
        self.known_since = Some(Instant::now());
        self.was_clean = true;
        self.unarchived_since = None;
    }

    pub(crate) const fn mark_closed(&mut self) {
        self.led_at = None;
        self.latest.is_leader = false;
    }

    /// Whether the replica was clean less than [`RECENT`] ago.
    pub(crate) fn is_newly_clean(&self) -> bool {
        self.was_clean && self.known_since.is_some_and(is_recent)
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.led_at.is_some()
    }

    /// Whether the replica does not know what is committed, or that all of it is archived.
    pub(crate) const fn needs_leader(&self) -> bool {
        self.known_since.is_none() || self.has_unarchived_commit
    }

    /// Records the current state. Reads memory only.
    pub(crate) fn sample(&mut self, database: &Database) {
        let now = Instant::now();
        self.led_at.get_or_insert(now);
        self.latest.raft_id = Some(database.group().raft_id());
        let leader = database.monitor().leader_elsewhere();
        self.latest.is_leader = matches!(leader, Ok(None)) && database.is_leader();
        if self.latest.is_leader || matches!(leader, Ok(Some(_))) {
            self.led_at = Some(now);
            self.known_since.get_or_insert(now);
        }
        let Ok(applied) = database.archiving().applied_state() else {
            return;
        };
        self.latest.voters = database.group().voter_sets();
        self.latest.applied_index = applied.index;
        self.commit_index = applied.data.map_or(0, |commit| commit.index);
        self.sample_archive(database);
        self.samples.retain(|(at, _)| is_recent(*at));
        let last = self.samples.back();
        if self.known_since.is_some() && last.is_none_or(|(at, _)| now - *at >= SPACING_MIN) {
            self.samples.push_back((now, self.indexes()));
        }
    }

    fn sample_archive(&mut self, database: &Database) {
        let Some(archive) = database.archiving().status() else {
            return;
        };
        let index = archive.restorable_index.unwrap_or(archive.index);
        // The archiver starts its measurement again at each waking, so an older one prevails.
        let earlier = self
            .unarchived_since
            .filter(|_| index <= self.latest.archived_index);
        let measured = || archive.unarchived_since.unwrap_or_else(Instant::now);
        let since = earlier.or_else(|| self.latest.is_leader.then(measured));
        self.has_unarchived_commit = self.commit_index > index;
        self.unarchived_since = since.filter(|_| self.has_unarchived_commit);
        self.latest.archived_index = index;
    }

    const fn indexes(&self) -> Indexes {
        Indexes {
            applied: self.latest.applied_index,
            commit: self.commit_index,
        }
    }

    pub(crate) fn evidence(&self) -> ReplicaEvidence {
        // The first sample after the deadline is used, so that a gap errs on the strict side.
        let due = match self.samples.iter().find(|(at, _)| is_recent(*at)) {
            _ if self.is_newly_clean() => Indexes::default(),
            Some((_, indexes)) => *indexes,
            None => self.indexes(),
        };
        ReplicaEvidence {
            unarchived_for: self.unarchived_since.map(|since| since.elapsed()),
            due: self.known_since.map(|_| due),
            is_provisional: !self.was_clean && self.known_since.is_none_or(is_recent),
            is_open: self.is_open(),
            is_leaderless: self.led_at.is_some_and(|at| !is_recent(at)),
            ..self.latest.clone()
        }
    }
}

fn is_recent(time: Instant) -> bool {
    time.elapsed() < RECENT
}

/// Bounds the samples, of which each request for the status takes one.
const SPACING_MIN: Duration = Duration::from_millis(250);
