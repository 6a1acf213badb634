//! Decides whether one copy of a database has all commits of another. Does no I/O.
//!
//! A copy is a replica with its log, a database file whose log is lost, or the archive. Each knows
//! only a part of its past, so a comparison can end with [`Relation::Unknown`]. A higher index or a
//! later time never counts as proof, because volumes can go back in time.
//!
//! A copy can prove that it has a commit in two ways:
//!
//! * It has passed through the same state: the same database hash, at the same index if both know
//!   their indexes.
//! * Its [`VersionVector`] says that the process which made the commit has led it that far.

use serde::{Deserialize, Serialize};

use wallaby_mutants::Bug;
use wallaby_transport::GroupId;
use wallaby_wal::{ClusterId, DatabaseHash, Position, VersionVector};

/// Identifies a commit and the state after it, in a replica and in the archive alike.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Commit {
    group: GroupId,
    term: u64,
    leader: u64,
    index: u64,
    hash: u128,
}

impl Commit {
    /// The commit at `position` in the log of `group`, after which the database has `hash`.
    #[must_use]
    pub const fn new(group: ClusterId, position: Position, hash: DatabaseHash) -> Self {
        Self {
            group: GroupId(group.0),
            term: position.term,
            leader: position.node,
            index: position.index,
            hash: hash.0,
        }
    }

    /// The group whose log has the commit.
    #[must_use]
    pub const fn group(self) -> GroupId {
        self.group
    }

    /// The index in that log.
    #[must_use]
    pub const fn index(self) -> u64 {
        self.index
    }

    pub(crate) const fn term(self) -> u64 {
        self.term
    }

    fn has_later_leader_than(self, other: Self) -> bool {
        self.group == other.group && (self.term, self.leader) > (other.term, other.leader)
    }

    /// The database hash after the commit.
    #[must_use]
    pub const fn hash(self) -> DatabaseHash {
        DatabaseHash(self.hash)
    }
}

/// A commit, and what a copy knows about it.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Mark {
    pub(crate) commit: Commit,
    /// If not, the position is a lower bound. A WAL does not count the entries without pages.
    pub(crate) is_exact: bool,
    /// The process that has made the commit, if that is known.
    pub(crate) process: Option<u32>,
}

impl Mark {
    pub(crate) const fn exact(commit: Commit, process: Option<u32>) -> Self {
        Self {
            commit,
            is_exact: true,
            process,
        }
    }

    pub(crate) fn state(self) -> State {
        State {
            index: self.is_exact.then_some(self.commit.index),
            hash: self.commit.hash,
        }
    }
}

/// The content of a database after a commit.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct State {
    pub(crate) index: Option<u64>,
    pub(crate) hash: u128,
}

impl State {
    /// The index tells apart commits that leave the same pages, such as changes of the settings.
    pub(crate) fn matches(self, other: Self) -> bool {
        let indexes = self.index.zip(other.index);
        self.hash == other.hash && indexes.is_none_or(|(own, other)| own == other)
    }
}

/// What a copy knows about its commits.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct History {
    /// The last commit. In a log it may be undecided, although a lost quorum has acknowledged it.
    pub(crate) end: Mark,
    /// The last commit that is known to be decided.
    pub(crate) decided: Mark,
    /// When `end` was committed, or 0. It is only shown to the operator.
    pub(crate) time_us: u64,
    /// Some of the states that the copy has passed through.
    pub(crate) earlier: Vec<State>,
    #[serde(with = "encoded_vector")]
    pub(crate) vector: VersionVector,
}

/// How a copy relates to another.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Relation {
    /// Both have the same data.
    Same,
    /// It has every commit of the other that may have been acknowledged.
    Ahead,
    Behind,
    /// Each has a commit that the other lacks.
    Diverged,
    /// The copies remember too little.
    Unknown,
}

impl History {
    /// A copy that knows nothing but its last commit, which is decided.
    pub(crate) fn ending_with(end: Mark, time_us: u64) -> Self {
        Self {
            end,
            decided: end,
            time_us,
            earlier: Vec::new(),
            vector: VersionVector::default(),
        }
    }

    pub(crate) fn compare(&self, other: &Self) -> Relation {
        match (self.contains(other), other.contains(self)) {
            (Some(true), Some(true)) if self.end.commit.hash == other.end.commit.hash => {
                Relation::Same
            }
            // The database has returned to an earlier state, and nothing tells which came last.
            (Some(true), Some(true)) => Relation::Unknown,
            (Some(true), _) => Relation::Ahead,
            (_, Some(true)) => Relation::Behind,
            (Some(false), Some(false)) => Relation::Diverged,
            _ => Relation::Unknown,
        }
    }

    fn contains(&self, other: &Self) -> Option<bool> {
        let (own, theirs) = (self.end.commit, other.end.commit);
        // Every leader has all acknowledged commits, so a tail that a later one lacks is void.
        if own.has_later_leader_than(theirs) && self.has(other.decided) == Some(true) {
            return Some(true);
        }
        self.has(other.end)
    }

    /// Whether this copy has a commit, or `None` if it cannot tell.
    fn has(&self, sought: Mark) -> Option<bool> {
        let own = [self.end.state(), self.decided.state()];
        let mut states = own.iter().chain(&self.earlier);
        if states.any(|state| state.matches(sought.state())) {
            return Some(true);
        }
        let (end, commit) = (self.end.commit, sought.commit);
        if end.group != commit.group {
            return None;
        } else if commit.index > end.index || commit.has_later_leader_than(end) {
            return self.end.is_exact.then_some(false);
        } else if !sought.is_exact {
            return wallaby_mutants::is(Bug::FileRankedByIndex).then_some(true);
        }
        let by_vector = |process| self.vector.has_commit(process, commit.index);
        match sought.process.and_then(by_vector) {
            None if self.end.is_exact && commit.index == end.index => Some(false),
            None if wallaby_mutants::is(Bug::ForgottenCommitTrusted) => Some(true),
            known => known,
        }
    }
}

/// For each of `copies`, whether the one at `source` provably has all its commits, possibly by way
/// of a third copy. A copy without a history has no commit.
pub(crate) fn contained_in(copies: &[Option<&History>], source: usize) -> Vec<bool> {
    let mut is_contained = Vec::from_iter(copies.iter().map(Option::is_none));
    is_contained[source] = true;
    let mut containers = Vec::from_iter(copies[source]);
    while let Some(container) = containers.pop() {
        for (copy, is_contained) in copies.iter().zip(&mut is_contained) {
            if let Some(copy) = copy.filter(|_| !*is_contained)
                && matches!(container.compare(copy), Relation::Same | Relation::Ahead)
            {
                *is_contained = true;
                containers.push(copy);
            }
        }
    }
    is_contained
}

/// The first of `copies` that has the commits of all others.
pub(crate) fn newest(copies: &[Option<&History>]) -> Option<usize> {
    (0..copies.len()).find(|source| !contained_in(copies, *source).contains(&false))
}

mod encoded_vector {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de};
    use wallaby_wal::VersionVector;

    pub(super) fn serialize<S: Serializer>(
        vector: &VersionVector,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        vector.encode().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<VersionVector, D::Error> {
        VersionVector::decode(&Vec::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests;
