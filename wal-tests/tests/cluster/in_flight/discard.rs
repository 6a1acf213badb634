//! The events that discard an in-flight proposal, and the outcome reported to the client.

use std::ffi::{c_char, c_int};
use std::time::Duration;

use rusqlite::auto_extension::{init_auto_extension, register_auto_extension};
use rusqlite::ffi;
use rusqlite::functions::FunctionFlags;
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::{RequestError, SqlResponse};

use crate::in_flight::fixture::{assert_unknown, count, long_lease, others, three_nodes};

/// Partitions the leader while one batch is in flight, and sends it a second after its lease has
/// ended. Commits `work` on the new leader, and heals the partition. Returns the old leader.
fn depose(cluster: &InProcessCluster, work: &[&str]) -> usize {
    let old = cluster.wait_leader();
    let sql = ["INSERT INTO t(v) VALUES('in flight')"];
    let in_flight =
        cluster.propose_without_quorum(old, &sql, |links| links.set_around(old, Rule::Cut));
    let new = cluster.wait_leader_other_than(old);
    let behind = cluster.begin(old, &["INSERT INTO t(v) VALUES('behind')"], WAIT_TIMEOUT);
    for sql in work {
        let _ = cluster.commit(new, &[sql]);
    }
    assert!(!in_flight.is_finished(), "the outcome cannot be known yet");
    assert!(!behind.is_finished());
    cluster.heal();
    assert_unknown(cluster.outcome(in_flight));
    let behind = cluster.outcome(behind).unwrap();
    assert_eq!(behind.reply.error, None);
    let database = cluster.assert_identical();
    assert_eq!(
        count(&database, "in flight"),
        0,
        "the entry reached no other node"
    );
    assert_eq!(
        count(&database, "behind"),
        1,
        "the queued write must be committed once"
    );
    old
}

#[test]
fn proposal_is_discarded_by_new_leader_data() {
    simulated(|| {
        let cluster = three_nodes(long_lease);
        let old = depose(&cluster, &["INSERT INTO t(v) VALUES('new')"]);
        // The deposed node's SQLite connection is still usable: the node can lead and read again.
        let others = others(old);
        cluster.links().set_pair(others[0], others[1], Rule::Cut);
        cluster.wait("the deposed node to lead again", |cluster| {
            if cluster.leader() == Some(old) {
                return Ok(());
            }
            // Cut the current leader's last link until the deposed node wins an election.
            let leader = cluster.leader().ok_or("no leader")?;
            cluster.links().set_pair(leader, old, Rule::Cut);
            std::thread::sleep(Duration::from_secs(3));
            cluster.links().set_pair(leader, old, Rule::Open);
            Err(format!("node {} leads", leader + 1))
        });
        cluster.heal();
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &["INSERT INTO t(v) VALUES('last')"]);
        assert_eq!(count(&cluster.assert_identical(), "last"), 1);
    });
}

#[test]
fn proposal_is_discarded_by_higher_term() {
    simulated(|| {
        // No data follows, only the new leader's blank entry.
        let cluster = three_nodes(long_lease);
        let _ = depose(&cluster, &[]);
    });
}

#[test]
fn all_chunks_of_proposal_are_discarded() {
    simulated(|| {
        let cluster = three_nodes(|options| {
            long_lease(options);
            options.database.entry_bytes_max = 128 << 10;
        });
        let old = cluster.wait_leader();
        let sql = "INSERT INTO t(v) WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) \
                   SELECT 'large ' || hex(randomblob(300)) FROM n";
        let in_flight =
            cluster.propose_without_quorum(old, &[sql], |links| links.set_around(old, Rule::Cut));
        let new = cluster.wait_leader_other_than(old);
        // The chunks of this transaction must not be mixed with those of the discarded one.
        let _ = cluster.commit(new, &[&sql.replace("large", "LARGE")]);
        cluster.heal();
        assert_unknown(cluster.outcome(in_flight));
        let database = cluster.assert_identical();
        let rows = |like: &str| -> i64 {
            let sql = "SELECT count(*) FROM t WHERE v GLOB ?";
            database.query_row(sql, [like], |row| row.get(0)).unwrap()
        };
        assert_eq!((rows("large*"), rows("LARGE*")), (0, 3000));
    });
}

#[test]
fn proposal_is_discarded_by_snapshot() {
    simulated(|| {
        let cluster = three_nodes(|options| {
            long_lease(options);
            options.database.log_tail_bytes = 64 << 10;
            options.database.checkpoint_wal_bytes = 256 << 10;
            options.database.log_segment_bytes = 1 << 20;
        });
        let old = cluster.wait_leader();
        let sql = ["INSERT INTO t(v) VALUES('in flight')"];
        let in_flight =
            cluster.propose_without_quorum(old, &sql, |links| links.set_around(old, Rule::Cut));
        let end = cluster.status(old).last_log_index;
        let new = cluster.wait_leader_other_than(old);
        cluster.wait("the log to be purged past the proposal", |cluster| {
            let sql = "INSERT INTO t(v) VALUES(hex(randomblob(8000)))";
            let _ = cluster.commit(new, &[sql]);
            match cluster.status(new).purged_index {
                purged if purged > end + 10 => Ok(()),
                purged => Err(format!("purged up to {purged}")),
            }
        });
        assert!(!in_flight.is_finished());
        cluster.heal();
        assert_unknown(cluster.outcome(in_flight));
        let database = cluster.assert_identical();
        assert_eq!(count(&database, "in flight"), 0);
        // The old leader installed a snapshot, so its log starts after the snapshot's index.
        cluster.wait("the snapshot to be installed", |cluster| {
            match cluster.status(old).purged_index {
                purged if purged > end => Ok(()),
                purged => Err(format!("the log starts at {purged}")),
            }
        });
        let _ = cluster.commit(old, &["INSERT INTO t(v) VALUES('after')"]);
        assert_eq!(count(&cluster.assert_identical(), "after"), 1);
    });
}

/// Sends a write to a leader whose lease has expired and which therefore must not append it, then
/// heals the partition.
fn write_without_lease(cluster: &InProcessCluster, v: &str) -> Result<SqlResponse, RequestError> {
    let old = cluster.wait_leader();
    cluster.cut_off(old);
    let new = cluster.wait_leader_other_than(old);
    let end = cluster.status(old).last_log_index;
    let executed = cluster.stage(old, "Executed");
    let sql = format!("INSERT INTO t(v) VALUES('{v}')");
    let lost = cluster.begin(old, &[&sql], WAIT_TIMEOUT);
    cluster.wait(
        "the old leader to execute the write",
        |cluster| match cluster.stage(old, "Executed") {
            now if now > executed => Ok(()),
            now => Err(format!("{executed}, {now}")),
        },
    );
    let appended = cluster.status(old).last_log_index;
    assert_eq!(appended, end, "a leader without a lease appended an entry");
    let _ = cluster.commit(new, &["INSERT INTO t(v) VALUES('new')"]);
    assert!(!lost.is_finished());
    cluster.heal();
    let outcome = cluster.outcome(lost);
    if let Ok(response) = &outcome {
        assert!(response.raft_index.is_some_and(|index| index > end));
    }
    outcome
}

#[test]
fn write_after_lease_expiry_commits_once() {
    simulated(|| {
        let cluster = three_nodes(long_lease);
        // An entry from the new leader may discard the proposal before Raft has rejected it. The
        // old leader then cannot prove that it appended nothing. That is allowed, but not in every
        // round.
        let routed = (0..10).any(|round| {
            let v = format!("routed {round}");
            let outcome = write_without_lease(&cluster, &v);
            let is_committed = outcome.is_ok();
            let rows = count(&cluster.assert_identical(), &v);
            assert_eq!(rows, i64::from(is_committed));
            if !is_committed {
                assert_unknown(outcome);
            }
            is_committed
        });
        assert!(routed, "the write was never forwarded to the new leader");
    });
}

#[test]
#[expect(unsafe_code, reason = "SQLite's extension API")]
fn batch_executing_during_failover_commits_once() {
    simulated(|| {
        // SAFETY: the extension opens no database and closes none, and no other thread runs yet.
        unsafe { register_auto_extension(register_sleep) }.unwrap();
        let cluster = three_nodes(long_lease);
        let old = cluster.wait_leader();
        let end = cluster.status(old).last_log_index;
        let slow = "INSERT INTO t(v) SELECT 'slow' WHERE sleep(15.0)";
        let pending = cluster.begin(old, &[slow], WAIT_TIMEOUT);
        cluster.cut_off(old);
        let new = cluster.wait_leader_other_than(old);
        let _ = cluster.commit(new, &["INSERT INTO t(v) VALUES('new')"]);
        assert_eq!(
            cluster.status(old).last_log_index,
            end,
            "the batch finished before the failover"
        );
        cluster.heal();
        let response = cluster.outcome(pending);
        assert!(response.is_ok(), "{response:?}");
        let database = cluster.assert_identical();
        assert_eq!((count(&database, "slow"), count(&database, "new")), (1, 1));
    });
}

/// Registers the SQL function `sleep(SECONDS)` on every connection of this process, because
/// computation takes no simulated time.
#[expect(unsafe_code, reason = "SQLite's extension API")]
pub(crate) unsafe extern "C" fn register_sleep(
    database: *mut ffi::sqlite3,
    error: *mut *mut c_char,
    _: *const ffi::sqlite3_api_routines,
) -> c_int {
    let add = |connection: rusqlite::Connection| {
        connection.create_scalar_function("sleep", 1, FunctionFlags::SQLITE_UTF8, |call| {
            std::thread::sleep(Duration::from_secs_f64(call.get(0)?));
            Ok(true)
        })
    };
    // SAFETY: SQLite calls this with a connection that it has just opened.
    unsafe { init_auto_extension(database, error, add) }
}

#[test]
fn proposal_committed_by_new_leader_applies_once() {
    simulated(|| {
        let cluster = three_nodes(long_lease);
        let old = cluster.wait_leader();
        // The entry is delivered but its acknowledgements are lost, so the next leader commits it.
        let sql = ["INSERT INTO t(v) VALUES('adopted')"];
        let in_flight = cluster.propose_without_quorum(old, &sql, |links| {
            for other in others(old) {
                links.set(other, old, Rule::Cut);
            }
        });
        let new = cluster.wait_leader_other_than(old);
        let _ = cluster.commit(new, &["INSERT INTO t(v) VALUES('new')"]);
        assert!(!in_flight.is_finished());
        cluster.heal();
        let outcome = cluster.outcome(in_flight);
        let database = cluster.assert_identical();
        assert_eq!(count(&database, "new"), 1);
        match outcome {
            Ok(_) => assert_eq!(count(&database, "adopted"), 1),
            Err(_) => assert!(count(&database, "adopted") <= 1),
        }
        // No other entry intervened, so the proposal was released by its own entry.
        assert_eq!(count(&database, "adopted"), 1);
        println!("client outcome: {outcome:?}");
    });
}
