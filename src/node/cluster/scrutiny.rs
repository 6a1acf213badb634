//! Whether what a peer says in Raft's messages can be true.
//!
//! openraft believes its peers. It counts on from whatever term and index they name, and an
//! overflow ends the process; by then it stands in the vote or in the log, and ends the next one as
//! well. So each message is looked at before openraft or the log see it, and what no honest node
//! says is refused:
//!
//! * **Terms** that no elections explain: more than [`TERM_STEP`] above what this node knows. It
//!   may have been away while somebody drove the terms up, so it also believes what a majority of
//!   the voters says, but only in answers to its own questions: whoever answers at the address of a
//!   member is that member, and whoever calls may be anybody. A node without a membership has
//!   nothing to compare with, and takes any term that leaves room to count on from.
//! * **Log ids** that do not stand in one log: with each other, with what the same leader has said
//!   before, and with what is committed here.
//! * **Entries** that apply would not know what to do with. Once they are committed it is too late.
//!   A delta is decoded here, checksum and page table included, which costs no more than reading it
//!   once. Its pages are neither decompressed nor hashed: whether they fit the database can only be
//!   said when everything before them is applied. The leader's own entries always pass, since what
//!   it proposes comes from the same writer that this reader belongs to.
//! * **Strangers**: who has no vote as far as this node knows, while it has a leader. Without one
//!   they are heard, for the membership here may be old, and a vote for a new member may be needed.
//!
//! It is no protection from a member that lies about what could be true.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use super::Cluster;
use crate::peers::append_frame;
use crate::peers::network::Judge;
use crate::store::Raft;
use crate::store::manifest::Manifest;
use crate::store::receipts::is_note;
use raft::{Entry, LeaderId, LogId, Membership, StoredMembership, TypeConfig, Vote, log_id_of};
use transport::PeerIdentity;
use wal::{ClusterId, Delta};

/// Looks at the messages of Raft that come in, requests and answers.
pub(crate) struct Scrutiny {
    raft_id: u64,
    raft: Arc<OnceLock<Raft>>,
    node: Arc<OnceLock<Weak<Cluster>>>,
    /// The terms in the last answers of the members.
    answered: Mutex<BTreeMap<u64, u64>>,
    told: Mutex<Told>,
    /// What was refused, and when that was logged.
    said: Mutex<BTreeMap<&'static str, Instant>>,
}

/// What the leader of the highest term so far has said about its log.
#[derive(Clone, Copy, Default)]
struct Told {
    leader: Option<LeaderId>,
    last: Option<LogId>,
    committed: Option<LogId>,
}

/// What this node knows itself.
struct Known {
    raft_id: u64,
    /// The vote that it has given last; `None`: none yet.
    vote: Option<LeaderId>,
    committed: Option<LogId>,
    config: Arc<StoredMembership>,
}

/// What cannot be true, and what was said.
#[derive(Debug, Eq, PartialEq)]
struct Doubt {
    what: &'static str,
    found: String,
}

impl Scrutiny {
    pub(crate) fn new(
        raft_id: u64,
        raft: &Arc<OnceLock<Raft>>,
        node: &Arc<OnceLock<Weak<Cluster>>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            raft_id,
            raft: Arc::clone(raft),
            node: Arc::clone(node),
            answered: Mutex::default(),
            told: Mutex::default(),
            said: Mutex::default(),
        })
    }

    /// Looks at the request of a candidate whose log ends with `last`.
    ///
    /// # Errors
    ///
    /// Why it is refused, as for all of them; that is logged.
    pub(crate) fn candidate(
        &self,
        peer: &PeerIdentity,
        vote: &Vote,
        last: Option<LogId>,
    ) -> Result<(), String> {
        let known = self.known();
        let judge = || {
            self.sender(&known, peer, vote)?;
            if vote.committed {
                return doubt("a candidate that has won already", vote);
            }
            last.map_or(Ok(()), |last| log_id(vote.leader_id, &last))
        };
        self.noted(peer.node, judge())
    }

    /// Looks at the vote under which somebody leads.
    pub(crate) fn leader(&self, peer: &PeerIdentity, vote: &Vote) -> Result<(), String> {
        self.noted(peer.node, self.leads(&self.known(), peer, vote))
    }

    /// Looks at entries or a heartbeat. Of a leader of the past nothing but its vote is left, which
    /// openraft answers with the higher one.
    pub(crate) fn append(
        &self,
        peer: &PeerIdentity,
        request: &mut AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), String> {
        let known = self.known();
        if Some(request.vote.leader_id) < known.vote {
            // openraft would believe the commit although it refuses the rest.
            request.leader_commit = None;
            request.entries.clear();
        }
        self.noted(peer.node, self.appends(&known, peer, request))
    }

    fn appends(
        &self,
        known: &Known,
        peer: &PeerIdentity,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Doubt> {
        self.leads(known, peer, &request.vote)?;
        if Some(request.vote.leader_id) < known.vote {
            return Ok(());
        }
        // Outside of the lock below: it takes as long as reading them.
        let mut entries = request.entries.iter();
        let page_bytes = self.page_bytes();
        entries.try_for_each(|entry| content(entry, peer.cluster, page_bytes))?;
        self.told.lock().hear(request, known.committed)
    }

    /// Looks at what a leader is about to send instead of entries.
    pub(crate) fn image(
        &self,
        peer: &PeerIdentity,
        vote: &Vote,
        manifest: &Manifest,
    ) -> Result<(), String> {
        let judge = || {
            let applied = log_id_of(manifest.applied);
            log_id(vote.leader_id, &applied)?;
            if let Some(data) = manifest.data.filter(|data| *data != manifest.applied) {
                let data = log_id_of(data);
                if data.index >= applied.index || !agree(&data, &applied) {
                    return doubt("a database that is newer than itself", data);
                }
            }
            // SQLite's own limit is lower still.
            if manifest.page_count.0 == u32::MAX {
                return doubt("a database without end", manifest.page_count.0);
            }
            members(manifest.membership.membership())
        };
        self.noted(peer.node, judge())
    }

    fn known(&self) -> Known {
        let raft_id = self.raft_id;
        let Some(raft) = self.raft.get() else {
            return Known {
                raft_id,
                vote: None,
                committed: None,
                config: Arc::default(),
            };
        };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        Known {
            raft_id,
            vote: Some(metrics.vote.leader_id),
            committed: metrics.local_committed,
            config: Arc::clone(&metrics.membership_config),
        }
    }

    /// Who leads has won, and has a vote.
    fn leads(&self, known: &Known, peer: &PeerIdentity, vote: &Vote) -> Result<(), Doubt> {
        self.sender(known, peer, vote)?;
        if !vote.committed {
            return doubt("a leader that was not elected", vote);
        }
        Ok(())
    }

    /// Everybody speaks for himself only.
    fn sender(&self, known: &Known, peer: &PeerIdentity, vote: &Vote) -> Result<(), Doubt> {
        let leader = vote.leader_id;
        if leader.node_id != peer.node || leader.node_id == self.raft_id {
            return doubt("a vote for another node than the one that sends it", vote);
        }
        self.term(known, leader.term)?;
        // One that comes too late is answered with the higher vote.
        let is_late = Some(leader) < known.vote;
        if !is_late && known.is_stranger(peer.node) && self.has_leader(known) {
            return doubt("it has no vote in this cluster", vote);
        }
        Ok(())
    }

    fn term(&self, known: &Known, term: u64) -> Result<(), Doubt> {
        if term <= TERM_MAX {
            let own = known.vote.map_or(0, |vote| vote.term);
            if term <= own.saturating_add(TERM_STEP)
                || term
                    <= known
                        .reached(&self.answered.lock())
                        .saturating_add(TERM_STEP)
            {
                return Ok(());
            }
        }
        doubt("a term that no elections explain", term)
    }

    /// The page size of the database; 0 before there is one. It changes only with an image.
    fn page_bytes(&self) -> u32 {
        let node = self.node.get().and_then(Weak::upgrade);
        node.map_or(0, |cluster| cluster.watches.extent.borrow().page_size)
    }

    /// Whether this node leads, or hears its leader. For as long it would not vote for anybody.
    fn has_leader(&self, known: &Known) -> bool {
        let Some(cluster) = self.node.get().and_then(Weak::upgrade) else {
            return false;
        };
        let own = known.vote.filter(|vote| vote.node_id == self.raft_id);
        let silence = match own {
            Some(own) => {
                let followed = cluster.quorum.followed(own, known.config.membership());
                followed.map(|at| at.elapsed())
            }
            None => cluster.contact.silence(),
        };
        silence.is_some_and(|silence| silence < cluster.options.election_max())
    }

    /// Logs a doubt, but none of a kind again and again.
    fn noted(&self, peer: u64, judged: Result<(), Doubt>) -> Result<(), String> {
        judged.map_err(|Doubt { what, found }| {
            let mut said = self.said.lock();
            let last = said.get(what);
            if last.is_none_or(|last| last.elapsed() >= SAID_AGAIN) {
                said.insert(what, Instant::now());
                tracing::warn!(
                    peer,
                    what,
                    found,
                    "a message of Raft is refused; if it is from none of your nodes, give them a \
                     key (-cluster-key)"
                );
            }
            format!("{what}: {found}")
        })
    }
}

impl Judge for Scrutiny {
    fn answer(&self, from: u64, sent: LeaderId, vote: &Vote) -> Result<(), String> {
        let known = self.known();
        let leader = vote.leader_id;
        if leader.term <= TERM_MAX {
            self.answered.lock().insert(from, leader.term);
        }
        let judge = || {
            self.term(&known, leader.term)?;
            // openraft would take itself for the leader.
            if leader.node_id == self.raft_id && Some(leader) > known.vote.max(Some(sent)) {
                return doubt("a vote for this node that it never asked for", vote);
            }
            Ok(())
        };
        self.noted(from, judge())
    }
}

impl Known {
    /// The term that a majority of the voters has reached, by their own answers.
    fn reached(&self, answered: &BTreeMap<u64, u64>) -> u64 {
        let own = self.vote.map_or(0, |vote| vote.term);
        let of = |id| {
            if id == self.raft_id {
                return own;
            }
            answered.get(&id).copied().unwrap_or(0)
        };
        let mut terms: Vec<u64> = self.config.membership().voter_ids().map(of).collect();
        terms.sort_unstable();
        match terms.len() {
            // The elections that are to come need room as well.
            0 => TERM_MAX / 2,
            voters => terms[(voters - 1) / 2],
        }
    }

    fn is_stranger(&self, peer: u64) -> bool {
        // As with nearly every message.
        if self.vote.is_some_and(|vote| vote.node_id == peer) {
            return false;
        }
        let mut voters = self.config.membership().voter_ids().peekable();
        voters.peek().is_some() && !voters.any(|voter| voter == peer)
    }
}

impl Told {
    /// Compares the log ids of a request with each other and with what is known, and remembers
    /// them. openraft takes the lesser of what a leader has sent and of what it calls committed for
    /// an entry that is here; if they were not of one log there might be none.
    fn hear(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        committed: Option<LogId>,
    ) -> Result<(), Doubt> {
        let leader = request.vote.leader_id;
        let told = if self.leader == Some(leader) {
            *self
        } else {
            Self::default()
        };
        let commit = request.leader_commit;
        let others = [committed, told.last, told.committed, commit];
        let mut before: Option<LogId> = None;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        for id in request.prev_log_id.into_iter().chain(entries).chain(commit) {
            log_id(leader, &id)?;
            let mut others = others.into_iter().chain(before.map(Some)).flatten();
            if let Some(other) = others.find(|other| !agree(&id, other)) {
                let what = "entries that cannot be in one log";
                return doubt(what, format_args!("{id} and {other}"));
            }
            before = Some(id);
        }
        let further = |one: Option<LogId>, other: Option<LogId>| {
            let both = [one, other].into_iter().flatten();
            both.max_by_key(|id| id.index)
        };
        *self = Self {
            leader: Some(leader),
            last: further(told.last, append_frame::last(request)),
            committed: further(told.committed, commit),
        };
        Ok(())
    }
}

/// Whether both can be in one log.
pub(crate) fn agree(one: &LogId, other: &LogId) -> bool {
    let leaders = one.leader_id.cmp(&other.leader_id);
    match one.index.cmp(&other.index) {
        Ordering::Less => leaders != Ordering::Greater,
        Ordering::Equal => leaders == Ordering::Equal,
        Ordering::Greater => leaders != Ordering::Less,
    }
}

/// Whether this can be in the log of a leader or a candidate.
fn log_id(leader: LeaderId, id: &LogId) -> Result<(), Doubt> {
    if id.index > INDEX_MAX {
        return doubt("an index that no log reaches", id);
    }
    if id.leader_id > leader {
        return doubt("an entry of a leader that is yet to come", id);
    }
    Ok(())
}

/// Whether apply can do something with an entry of this cluster, whose database has pages of this
/// size.
fn content(entry: &Entry, cluster: Option<ClusterId>, page_bytes: u32) -> Result<(), Doubt> {
    let payload = match &entry.payload {
        EntryPayload::Blank => return Ok(()),
        EntryPayload::Membership(config) => return members(config),
        EntryPayload::Normal(payload) if payload.is_mark() => return Ok(()),
        EntryPayload::Normal(payload) => payload.0.clone(),
    };
    match Delta::decode(payload) {
        Ok(delta) if Some(delta.header().cluster) != cluster => {
            doubt("a transaction of another cluster", entry.log_id)
        }
        Ok(delta) if ![0, delta.header().page_size.bytes()].contains(&page_bytes) => {
            doubt("a transaction with pages of another size", entry.log_id)
        }
        Ok(delta) if !is_note(delta.note()) => {
            doubt("a transaction with an unreadable note", entry.log_id)
        }
        Ok(_) => Ok(()),
        Err(error) => {
            let (what, id) = ("an entry that is no transaction", entry.log_id);
            doubt(what, format_args!("{id}: {error}"))
        }
    }
}

/// Whether these can be the members of a cluster. That every voter is a member, and that no set of
/// voters is empty, was seen to when they were decoded.
fn members(config: &Membership) -> Result<(), Doubt> {
    if config.get_joint_config().is_empty() || config.get_node(&0).is_some() {
        return doubt("members that make no cluster", config);
    }
    Ok(())
}

fn doubt<T>(what: &'static str, found: impl fmt::Display) -> Result<T, Doubt> {
    let found = found.to_string();
    Err(Doubt { what, found })
}

/// Elections of more than a century, one a second. Whoever holds the key of one node still needs
/// months to use up the terms there are.
const TERM_STEP: u64 = 1 << 32;
/// There is room to count on from both.
const TERM_MAX: u64 = 1 << 62;
const INDEX_MAX: u64 = 1 << 62;
const SAID_AGAIN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::store::need::tests::delta;
    use raft::{Member, Payload};
    use wal::{PageSize, Part};

    const fn leader(term: u64, node_id: u64) -> LeaderId {
        LeaderId { term, node_id }
    }

    const fn id(term: u64, index: u64) -> LogId {
        LogId {
            leader_id: leader(term, 1),
            index,
        }
    }

    fn known(term: u64, voters: &[u64]) -> Known {
        let nodes: BTreeMap<u64, Member> =
            voters.iter().map(|id| (*id, Member::default())).collect();
        let sets: Vec<BTreeSet<u64>> = vec![voters.iter().copied().collect()];
        let config = if voters.is_empty() {
            StoredMembership::default()
        } else {
            StoredMembership::new(None, Membership::new(sets, nodes).unwrap())
        };
        Known {
            raft_id: 1,
            vote: Some(leader(term, 2)),
            committed: None,
            config: Arc::new(config),
        }
    }

    fn scrutiny() -> Arc<Scrutiny> {
        Scrutiny::new(1, &Arc::default(), &Arc::default())
    }

    #[test]
    fn a_term_may_be_ahead_by_years_of_elections_and_not_by_more() {
        let scrutiny = scrutiny();
        let known = known(7, &[1, 2, 3]);
        assert_eq!(scrutiny.term(&known, 7 + 30_000_000), Ok(()));
        assert!(scrutiny.term(&known, 8 + TERM_STEP).is_err());
        assert!(scrutiny.term(&known, u64::MAX).is_err());
        // One member that says so is not enough, and a majority is.
        scrutiny.answered.lock().insert(2, 1 << 50);
        assert!(scrutiny.term(&known, 1 << 50).is_err());
        scrutiny.answered.lock().insert(3, 1 << 50);
        assert_eq!(scrutiny.term(&known, 1 << 50), Ok(()));
        assert!(scrutiny.term(&known, TERM_MAX + 1).is_err());
    }

    #[test]
    fn a_node_that_joins_takes_any_term_that_leaves_room() {
        let scrutiny = scrutiny();
        let known = known(0, &[]);
        assert_eq!(scrutiny.term(&known, 1 << 50), Ok(()));
        assert!(scrutiny.term(&known, TERM_MAX).is_err());
        assert!(!known.is_stranger(9));
    }

    fn request(
        prev: Option<LogId>,
        entries: &[LogId],
        leader_commit: Option<LogId>,
    ) -> AppendEntriesRequest<TypeConfig> {
        let blank = |log_id: &LogId| Entry {
            log_id: *log_id,
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote {
                leader_id: leader(5, 1),
                committed: true,
            },
            prev_log_id: prev,
            entries: entries.iter().map(blank).collect(),
            leader_commit,
        }
    }

    #[test]
    fn what_a_leader_says_about_its_log_has_to_be_one_log() {
        let mut told = Told::default();
        let committed = Some(id(2, 50));
        let mut hear = |prev, entries: &[LogId], commit| {
            let heard = told.hear(&request(prev, entries, commit), committed);
            heard.map_err(|doubt| doubt.what)
        };
        assert_eq!(hear(None, &[], None), Ok(()));
        // From its beginning, with a commit far ahead, as to a node that was away.
        assert_eq!(hear(None, &[id(0, 0), id(1, 1)], Some(id(5, 900))), Ok(()));
        assert_eq!(hear(Some(id(3, 60)), &[id(3, 61), id(5, 62)], None), Ok(()));
        let not_one = Err("entries that cannot be in one log");
        // It contradicts itself, what it has said before, and what is committed here.
        assert_eq!(hear(Some(id(5, 63)), &[id(4, 64)], None), not_one);
        assert_eq!(hear(Some(id(2, 51)), &[], Some(id(4, 700))), not_one);
        assert_eq!(hear(Some(id(3, 49)), &[], None), not_one);
        assert_eq!(hear(Some(id(1, 51)), &[], None), not_one);
        assert!(hear(Some(id(6, 70)), &[], None).is_err());
        assert!(hear(None, &[], Some(id(5, u64::MAX))).is_err());
    }

    #[test]
    fn an_entry_has_to_be_a_transaction_of_this_cluster_or_members() {
        let cluster = Some(ClusterId(1));
        let judge = |payload| {
            let log_id = id(1, 1);
            content(&Entry { log_id, payload }, cluster, 4096)
        };
        let normal =
            |bytes: &'static [u8]| EntryPayload::Normal(Payload(Bytes::from_static(bytes)));
        assert_eq!(judge(EntryPayload::Blank), Ok(()));
        assert_eq!(judge(normal(b"")), Ok(()));
        assert!(judge(normal(b"no delta")).is_err());
        let delta =
            |cluster, page_size| EntryPayload::Normal(delta(cluster, page_size, Part::WHOLE));
        assert_eq!(judge(delta(1, PageSize::DEFAULT)), Ok(()));
        assert!(judge(delta(2, PageSize::DEFAULT)).is_err());
        assert!(judge(delta(1, PageSize::new(512).unwrap())).is_err());
        assert!(judge(EntryPayload::Membership(Membership::default())).is_err());
    }
}
