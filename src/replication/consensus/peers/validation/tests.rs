//! Tests of message validation.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;
use wallaby_raft_log::{Member, Payload};
use wallaby_wal::{
    Chunk, CommitTime, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, PageCount, PageNumber,
    PageSize,
};

/// A delta of one page.
fn delta(cluster: u128, page_size: PageSize, chunk: Chunk) -> Payload {
    let header = DeltaHeader {
        cluster: ClusterId(cluster),
        origin: 1,
        epoch: 1,
        sequence: 1,
        base: None,
        page_size,
        page_count: PageCount(1),
        hash_before: DatabaseHash(0),
        hash_after: DatabaseHash(0),
        chunk,
        time: CommitTime::default(),
    };
    let mut delta = DeltaWriter::new(header, Encoding::Raw);
    delta.push(PageNumber::FIRST, &vec![1; page_size.len()]);
    Payload(delta.finish())
}

const fn leader(term: u64, node_id: u64) -> LeaderId {
    LeaderId { term, node_id }
}

const fn id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: leader(term, 1),
        index,
    }
}

fn local(term: u64, voters: &[u64]) -> LocalState {
    let nodes: BTreeMap<u64, Member> = voters.iter().map(|id| (*id, Member::default())).collect();
    let sets: Vec<BTreeSet<u64>> = vec![voters.iter().copied().collect()];
    let config = if voters.is_empty() {
        StoredMembership::default()
    } else {
        StoredMembership::new(None, Membership::new(sets, nodes).unwrap())
    };
    LocalState {
        raft_id: 1,
        vote: Some(leader(term, 2)),
        config: Arc::new(config),
        ..LocalState::default()
    }
}

fn validator() -> Arc<MessageValidator> {
    MessageValidator::new(1, &MembershipView::default())
}

#[test]
fn term_jump_is_bounded() {
    let validator = validator();
    let local = local(7, &[1, 2, 3]);
    assert_eq!(validator.term(&local, 7 + 30_000_000), Ok(()));
    assert!(validator.term(&local, 8 + TERM_STEP).is_err());
    assert!(validator.term(&local, u64::MAX).is_err());
    // A high term reported by one member is rejected, but accepted from a majority.
    validator.reply_terms.lock().insert(2, 1 << 50);
    assert!(validator.term(&local, 1 << 50).is_err());
    validator.reply_terms.lock().insert(3, 1 << 50);
    assert_eq!(validator.term(&local, 1 << 50), Ok(()));
    assert!(validator.term(&local, TERM_MAX + 1).is_err());
}

#[test]
fn joining_node_accepts_any_term_far_from_overflow() {
    let validator = validator();
    let local = local(0, &[]);
    assert_eq!(validator.term(&local, 1 << 50), Ok(()));
    assert!(validator.term(&local, TERM_MAX).is_err());
    assert!(!local.is_non_voter(9));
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
fn log_ids_must_be_consistent() {
    let mut leader_log = LeaderLog::default();
    let committed = Some(id(2, 50));
    let mut check_and_record = |prev, entries: &[LogId], commit| {
        let result = leader_log.check_and_record(&request(prev, entries, commit), committed);
        result.map_err(|error| error.violation)
    };
    assert_eq!(check_and_record(None, &[], None), Ok(()));
    // From the start of the log with a commit index far ahead, as sent to a lagging node.
    assert_eq!(
        check_and_record(None, &[id(0, 0), id(1, 1)], Some(id(5, 900))),
        Ok(())
    );
    assert_eq!(
        check_and_record(Some(id(3, 60)), &[id(3, 61), id(5, 62)], None),
        Ok(())
    );
    let inconsistent = Err(Violation::InconsistentLogIds);
    // Requests that contradict themselves, earlier requests, or the local commit index.
    assert_eq!(
        check_and_record(Some(id(5, 63)), &[id(4, 64)], None),
        inconsistent
    );
    assert_eq!(
        check_and_record(Some(id(2, 51)), &[], Some(id(4, 700))),
        inconsistent
    );
    assert_eq!(check_and_record(Some(id(3, 49)), &[], None), inconsistent);
    assert_eq!(check_and_record(Some(id(1, 51)), &[], None), inconsistent);
    assert!(check_and_record(Some(id(6, 70)), &[], None).is_err());
    assert!(check_and_record(None, &[], Some(id(5, u64::MAX))).is_err());
}

#[test]
fn entries_must_be_valid_deltas_or_memberships() {
    let cluster = Some(ClusterId(1));
    let check = |payload| {
        let log_id = id(1, 1);
        check_entry(&Entry { log_id, payload }, cluster, 4096)
    };
    let normal = |bytes: &'static [u8]| EntryPayload::Normal(Payload(Bytes::from_static(bytes)));
    assert_eq!(check(EntryPayload::Blank), Ok(()));
    assert_eq!(check(normal(b"")), Ok(()));
    assert!(check(normal(b"no delta")).is_err());
    let delta = |cluster, page_size| EntryPayload::Normal(delta(cluster, page_size, Chunk::WHOLE));
    assert_eq!(check(delta(1, PageSize::DEFAULT)), Ok(()));
    assert!(check(delta(2, PageSize::DEFAULT)).is_err());
    assert!(check(delta(1, PageSize::new(512).unwrap())).is_err());
    assert!(check(EntryPayload::Membership(Membership::default())).is_err());
}
