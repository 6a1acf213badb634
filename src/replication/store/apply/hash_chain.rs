//! Detects divergence by checking that the database hashes in the log form a chain.
//!
//! Each delta names its base entry and the database hash before the transaction, and the log has
//! the hash after that base. If the two differ, the delta was executed on a database that the log
//! does not produce, whatever the proposer's own files say. The log alone reveals this, before the
//! entry is committed:
//!
//! * The leader checks before it proposes. If its database does not match its own log, it stops
//!   without proposing.
//! * A leader that has purged its log cannot check, but its followers can. A follower does not
//!   append such an entry while it is uncommitted, and reports a *conflict*. Once a majority of
//!   voters reports a conflict the entry can never commit, so the leader has diverged. It stops and
//!   is rebuilt at its next start, and the others elect a new leader. No acknowledged write is
//!   lost, because the entry was never acknowledged.
//! * If the entry commits anyway, a majority agrees with the leader and the reporting follower has
//!   diverged. That follower appends the entry, fails to apply it, and is rebuilt.
//! * With two voters or an even split, there is no way to tell which side is correct. Writes time
//!   out with an unknown outcome, both sides log the reason, and no file is changed. The operator
//!   must decide.
//!
//! Log IDs are unique, so a recorded hash never becomes stale.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use crate::apply::members::MembershipView;
use crate::recovery::rebuild;
use wallaby_raft_log::{TypeConfig, position_of};
use wallaby_runtime::health::Health;
use wallaby_wal::{DatabaseHash, DeltaHeader, Position};

/// The database hash after recent data entries, keyed by log index.
#[derive(Default)]
struct KnownHashes(BTreeMap<u64, (Position, DatabaseHash)>);

impl KnownHashes {
    fn record(&mut self, entry: Position, after: DatabaseHash) {
        if self.0.len() >= KNOWN_MAX {
            self.0.pop_first();
        }
        self.0.insert(entry.index, (entry, after));
    }

    /// Returns the hash recorded after `base` if it is known and differs from `before`.
    fn contradicts(&self, base: Position, before: DatabaseHash) -> Option<DatabaseHash> {
        let (entry, after) = *self.0.get(&base.index)?;
        (entry == base && after != before).then_some(after)
    }
}

/// The database hashes in this node's log, and the conflicts that peers have reported.
pub struct HashChain {
    known: Mutex<KnownHashes>,
    peer_conflicts: Mutex<BTreeMap<u64, HashConflict>>,
    /// The last conflict that this node logged.
    last_logged: Mutex<Option<HashConflict>>,
    dir: PathBuf,
    health: Arc<Health>,
    view: MembershipView,
}

/// An entry whose `hash_before` differs from the hash after its base.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HashConflict {
    /// The conflicting entry.
    pub entry: Position,
    /// The base entry named in its delta header.
    pub base: Position,
}

/// The leader's database does not have the hash that its own log records.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node's database has diverged from its log: after entry {base} the database hash is \
     {found}, but the log has {expected}"
)]
pub(crate) struct Diverged {
    base: Position,
    found: DatabaseHash,
    expected: DatabaseHash,
}

impl HashChain {
    pub(crate) fn new(dir: &Path, health: &Arc<Health>, view: &MembershipView) -> Arc<Self> {
        Arc::new(Self {
            known: Mutex::default(),
            peer_conflicts: Mutex::default(),
            last_logged: Mutex::default(),
            dir: dir.to_owned(),
            health: Arc::clone(health),
            view: view.clone(),
        })
    }

    /// Records the database hash after a data entry.
    pub fn record(&self, entry: Position, after: DatabaseHash) {
        self.known.lock().record(entry, after);
    }

    /// The database hash after a recent data entry.
    pub fn hash_after(&self, entry: Position) -> Option<DatabaseHash> {
        let (known, after) = *self.known.lock().0.get(&entry.index)?;
        (known == entry).then_some(after)
    }

    /// Checks on the leader that a transaction was executed on the database that the log produces.
    ///
    /// # Errors
    ///
    /// [`Diverged`] if the hashes differ. The node is then taken out of service; the next start
    /// determines whether only its in-memory state was wrong.
    pub(crate) fn check_own(
        &self,
        base: Option<Position>,
        before: DatabaseHash,
    ) -> Result<(), Diverged> {
        let Some(base) = base else { return Ok(()) };
        let Some(after) = self.known.lock().contradicts(base, before) else {
            return Ok(());
        };
        let error = Diverged {
            base,
            found: before,
            expected: after,
        };
        self.health.fail(error.to_string());
        Err(error)
    }

    /// Records the hashes in a leader's request, and returns the first entry that must not be
    /// appended.
    pub fn find_conflict(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<HashConflict> {
        let committed = request.leader_commit.map_or(0, |id| id.index);
        for entry in &request.entries {
            let EntryPayload::Normal(payload) = &entry.payload else {
                continue;
            };
            // Message validation rejects malformed deltas.
            let Some(header) = DeltaHeader::peek(&payload.0) else {
                continue;
            };
            let position = position_of(&entry.log_id);
            if position.index > committed
                && let Some(base) = header.base.filter(|_| header.chunk.is_first())
                && let Some(after) = self.known.lock().contradicts(base, header.hash_before)
            {
                let conflict = HashConflict {
                    entry: position,
                    base,
                };
                self.log_conflict(conflict, after, header.hash_before);
                return Some(conflict);
            }
            if header.chunk.is_last() {
                self.record(position, header.hash_after);
            }
        }
        None
    }

    /// Logs each conflict only once, because the leader keeps resending the entry.
    fn log_conflict(&self, conflict: HashConflict, after: DatabaseHash, before: DatabaseHash) {
        let mut last_logged = self.last_logged.lock();
        if last_logged.replace(conflict) == Some(conflict) {
            return;
        }
        let HashConflict { entry, base } = conflict;
        tracing::error!(
            %entry,
            "database hash mismatch with the leader: after entry {base} this node has hash \
             {after}, but the leader has {before}. This node rejects the entry unless a majority \
             commits it. If a majority rejects it, the leader stops and is rebuilt; \
             {NO_MAJORITY_ADVICE}"
        );
    }

    /// Records on the leader that `peer` reported a conflict. Stops this node if a majority of
    /// voters has reported the same entry.
    pub fn report_conflict(&self, peer: u64, conflict: HashConflict) {
        let voters: Vec<u64> = self.view.get().config.membership().voter_ids().collect();
        let count = {
            let mut peer_conflicts = self.peer_conflicts.lock();
            if peer_conflicts.insert(peer, conflict) != Some(conflict) {
                tracing::error!(
                    peer,
                    entry = %conflict.entry,
                    "a peer rejected the entry because its database hash after entry {} differs. \
                     If a majority rejects the entry, this node stops and is rebuilt; if a \
                     majority appends it, that peer is rebuilt; {NO_MAJORITY_ADVICE}",
                    conflict.base
                );
            }
            let against = |voter: &&u64| {
                let reported = peer_conflicts.get(*voter);
                reported.is_some_and(|reported| reported.entry == conflict.entry)
            };
            voters.iter().filter(against).count()
        };
        if count > voters.len() / 2 {
            let base = conflict.base;
            self.stop_and_rebuild(&format!(
                "this node's database has diverged from the other nodes after entry {base}: \
                 {count} of {} voters report a different hash",
                voters.len()
            ));
        }
    }

    /// Takes this node out of service and schedules a rebuild for its next start.
    fn stop_and_rebuild(&self, reason: &str) {
        if self.health.failure().is_some() {
            return;
        }
        if let Err(error) = rebuild::schedule(&self.dir, reason) {
            tracing::error!(%error, "failed to schedule a rebuild of this node");
        }
        self.health
            .fail_permanently(format!("{reason}; {RESTART_ADVICE}"));
    }
}

/// Operator advice for a conflict in which neither side has a majority.
const NO_MAJORITY_ADVICE: &str = "if neither side has a majority, no write can commit: choose \
     the copy to keep, stop the other node, recover the kept node as a single-node cluster with \
     raft/peers.json, and start the other node with an empty data directory";
/// Operator advice for a node that has scheduled a rebuild.
pub const RESTART_ADVICE: &str = "restart this node to rebuild it from its peers";

/// Far more than the number of entries in flight. Older hashes are no longer needed.
const KNOWN_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(term: u64, index: u64) -> Position {
        Position {
            term,
            node: 1,
            index,
        }
    }

    #[test]
    fn conflict_requires_same_entry_and_different_hash() {
        let mut known = KnownHashes::default();
        known.record(at(1, 5), DatabaseHash(7));
        assert_eq!(known.contradicts(at(1, 5), DatabaseHash(7)), None);
        let found = known.contradicts(at(1, 5), DatabaseHash(8));
        assert_eq!(found, Some(DatabaseHash(7)));
        // Nothing is known about another leader's entry at this index, or about adjacent entries.
        for base in [at(2, 5), at(1, 4), at(1, 6)] {
            assert_eq!(known.contradicts(base, DatabaseHash(8)), None);
        }
        known.record(at(2, 5), DatabaseHash(9));
        assert_eq!(known.contradicts(at(1, 5), DatabaseHash(8)), None);
        assert_eq!(known.contradicts(at(2, 5), DatabaseHash(9)), None);
    }

    #[test]
    fn known_hashes_are_bounded() {
        let mut known = KnownHashes::default();
        for index in 0..3 * KNOWN_MAX as u64 {
            known.record(at(1, index), DatabaseHash(u128::from(index)));
            assert!(known.0.len() <= KNOWN_MAX);
        }
        let last = at(1, 3 * KNOWN_MAX as u64 - 1);
        assert!(known.contradicts(last, DatabaseHash(0)).is_some());
    }
}
