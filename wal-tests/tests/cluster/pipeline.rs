//! Pipelined commits: what may run on top of a commit that waits for its quorum, and what it may
//! show. The followers' syncs hang, so they commit nothing, but still confirm the leader.

use std::thread::sleep;
use std::time::Duration;

use rusqlite::auto_extension::register_auto_extension;
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::simulation::threads::DiskSpeed;
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::{Level, RequestError};
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_sql::{ErrorCode, StatementResult};

use crate::idempotency;
use crate::idle::counter;
use crate::in_flight::discard::register_sleep;
use crate::in_flight::fixture::{assert_unknown, long_lease};
use crate::transactions::fixture::{
    Connection, Pending, READ, assert_rows, no_idle_timeout, others, start,
};

/// Starts three nodes with the tables `t` and `other`, and stops them from committing.
fn stalled() -> (InProcessCluster, usize) {
    let (cluster, leader) = start(|options| {
        long_lease(options);
        no_idle_timeout(options);
        options.database.entry_bytes_max = 128 << 10;
    });
    let _ = cluster.commit(leader, &["CREATE TABLE other AS SELECT 7 AS n"]);
    cluster.wait_converged();
    set_followers(&cluster, leader, DiskSpeed::SyncsHang);
    (cluster, leader)
}

fn set_followers(cluster: &InProcessCluster, leader: usize, speed: DiskSpeed) {
    for follower in others(leader) {
        cluster.set_disk_speed(follower, speed);
    }
}

/// Lets everything run that does not wait for the quorum. The time is simulated.
fn let_run() {
    sleep(Duration::from_millis(100));
}

/// Inserts `n` in a transaction, and sends its COMMIT.
fn save(cluster: &InProcessCluster, leader: usize, n: i64) -> (Connection, Pending) {
    let client = Connection::writing(cluster, leader, n);
    let commit = client.send(cluster, leader, "COMMIT");
    let_run();
    assert!(!commit.is_finished());
    (client, commit)
}

/// Has another node take over without the leader's last entries, and then reconnects the leader.
fn replace_leader(cluster: &InProcessCluster, leader: usize) {
    cluster.cut_off(leader);
    set_followers(cluster, leader, DiskSpeed::Fast);
    let next = cluster.wait_leader_other_than(leader);
    let _ = cluster.commit(next, &["INSERT INTO t VALUES(100)"]);
    cluster.heal();
}

#[test]
fn transactions_commit_on_top_of_pending_ones() {
    simulated(|| {
        let (cluster, leader) = stalled();
        let saves = [1, 2, 3].map(|n| save(&cluster, leader, n));
        assert_eq!(counter(&cluster, leader, NodeCounter::CommitsPipelined), 2);
        let read = cluster
            .query(leader, Level::None, READ, WAIT_TIMEOUT)
            .unwrap();
        let result = &read.reply.outcomes[0].result;
        assert!(matches!(result, StatementResult::Rows(rows) if rows.values.to_vec().is_empty()));
        // A client that pauses with the lock delays none of them.
        let mut idle = Connection::writing(&cluster, leader, 4);
        set_followers(&cluster, leader, DiskSpeed::Fast);
        for (mut client, commit) in saves {
            client.receive(&cluster, commit).unwrap();
        }
        idle.must(&cluster, leader, "ROLLBACK");
        assert_rows(&cluster, &[1, 2, 3]);
    });
}

#[test]
#[expect(unsafe_code, reason = "SQLite's extension API")]
fn slow_statement_delays_no_earlier_commit() {
    simulated(|| {
        // SAFETY: the extension opens no database and closes none, and no other thread runs yet.
        unsafe { register_auto_extension(register_sleep) }.unwrap();
        let (cluster, leader) = stalled();
        let (mut client, commit) = save(&cluster, leader, 1);
        // This is one instruction, in which SQLite calls nothing of ours.
        let slow = cluster.begin(
            leader,
            &["INSERT INTO t SELECT sleep(3.0) + 1"],
            WAIT_TIMEOUT,
        );
        let_run();
        set_followers(&cluster, leader, DiskSpeed::Fast);
        let_run();
        assert!(commit.is_finished() && !slow.is_finished());
        client.receive(&cluster, commit).unwrap();
        assert_eq!(cluster.outcome(slow).unwrap().reply.errors().count(), 0);
        assert_rows(&cluster, &[1, 2]);
    });
}

#[test]
fn read_waits_for_its_pages() {
    simulated(|| {
        for (sql, expected) in [
            (READ, Ok(vec![1])),
            ("UPDATE t SET n = n WHERE n = 1 RETURNING n", Ok(vec![1])),
            ("INSERT INTO other SELECT n FROM t", Ok(vec![])),
            ("INSERT OR IGNORE INTO t(rowid) VALUES(1)", Ok(vec![])),
            ("INSERT INTO t(rowid) VALUES(1)", Err(ErrorCode::Sqlite(19))),
        ] {
            let (cluster, leader) = stalled();
            let _saved = save(&cluster, leader, 1);
            let mut client = Connection::begin(&cluster, leader, "BEGIN IMMEDIATE");
            assert_eq!(
                client.run(&cluster, leader, "SELECT n FROM other"),
                Ok(vec![7])
            );
            let held = client.send(&cluster, leader, sql);
            let_run();
            assert!(!held.is_finished(), "{sql}");
            set_followers(&cluster, leader, DiskSpeed::Fast);
            assert_eq!(client.receive(&cluster, held), expected, "{sql}");
        }
    });
}

#[test]
fn size_of_the_database_waits_for_all_commits() {
    simulated(|| {
        for sql in [
            "PRAGMA page_count",
            "PRAGMA main.FREELIST_COUNT",
            "SELECT * FROM pragma_page_count",
        ] {
            let (cluster, leader) = stalled();
            // The second round has a cached statement.
            for n in [1, 2] {
                set_followers(&cluster, leader, DiskSpeed::SyncsHang);
                let _saved = save(&cluster, leader, n);
                let mut client = Connection::begin(&cluster, leader, "BEGIN IMMEDIATE");
                let held = client.send(&cluster, leader, sql);
                let_run();
                assert!(!held.is_finished(), "{sql}");
                set_followers(&cluster, leader, DiskSpeed::Fast);
                client.receive(&cluster, held).unwrap();
                client.must(&cluster, leader, "ROLLBACK");
            }
        }
    });
}

#[test]
fn held_result_times_out() {
    simulated(|| {
        let (cluster, leader) = stalled();
        let (mut first, commit) = save(&cluster, leader, 1);
        let mut second = Connection::writing(&cluster, leader, 2);
        let held = second.send_within(&cluster, leader, READ, Duration::from_millis(50));
        let_run();
        assert!(held.is_finished());
        assert_eq!(second.receive(&cluster, held), Err(ErrorCode::BUSY));
        set_followers(&cluster, leader, DiskSpeed::Fast);
        first.receive(&cluster, commit).unwrap();
        assert_rows(&cluster, &[1]);
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn lost_commit_fails_the_transaction_on_top_of_it() {
    simulated(|| {
        for sql in [READ, "COMMIT", "INSERT INTO t VALUES(4)"] {
            let (cluster, leader) = stalled();
            set_followers(&cluster, leader, DiskSpeed::Fast);
            let (mut first, mut second) = (Connection::default(), Connection::default());
            first.must(&cluster, leader, "BEGIN IMMEDIATE");
            first.must(&cluster, leader, "INSERT INTO t VALUES(1)");
            // The second transaction has confirmed the leader, and waits for the lock.
            second.must(&cluster, leader, "BEGIN");
            let insert = second.send(&cluster, leader, "INSERT INTO t VALUES(2)");
            let_run();
            cluster.links().set_around(leader, Rule::Cut);
            let commit = first.send(&cluster, leader, "COMMIT");
            second.receive(&cluster, insert).unwrap();
            let last = second.send(&cluster, leader, sql);
            let_run();
            assert_eq!(last.is_finished(), sql.starts_with("INSERT"), "{sql}");
            replace_leader(&cluster, leader);
            assert!(first.receive(&cluster, commit).is_err());
            let mut outcome = second.receive(&cluster, last);
            if sql.starts_with("INSERT") {
                outcome = second.run(&cluster, leader, "COMMIT");
            }
            assert_eq!(outcome, Err(ErrorCode::BUSY), "{sql}");
            assert_rows(&cluster, &[100]);
        }
    });
}

#[test]
fn leader_drops_the_commits_that_reached_no_one() {
    simulated(|| {
        let (cluster, leader) = stalled();
        let write = |n| {
            let sql = format!("INSERT INTO t VALUES({n})");
            cluster.propose_without_quorum(leader, &[&sql], |_| {})
        };
        let replicated = write(1);
        let_run();
        cluster.cut_off(leader);
        let lost = [2, 3].map(write);
        replace_leader(&cluster, leader);
        let outcome = cluster.outcome(replicated);
        assert!(
            matches!(outcome, Ok(_) | Err(RequestError::Unknown(_))),
            "{outcome:?}"
        );
        for write in lost {
            assert_unknown(cluster.outcome(write));
        }
        assert_rows(&cluster, &[1, 100]);
        assert_eq!(
            counter(&cluster, leader, NodeCounter::QueuesPartlyDropped),
            1
        );
    });
}

#[test]
fn unwritten_batch_waits_for_the_commits_that_it_has_seen() {
    simulated(|| {
        let (cluster, leader) = stalled();
        let _saved = save(&cluster, leader, 1);
        let duplicate = cluster.begin(leader, &["INSERT INTO t(rowid) VALUES(1)"], WAIT_TIMEOUT);
        let_run();
        assert!(!duplicate.is_finished());
        set_followers(&cluster, leader, DiskSpeed::Fast);
        assert_eq!(
            cluster.outcome(duplicate).unwrap().reply.errors().count(),
            1
        );
    });
}

/// The writes that do not run stay in the queue, whose memory has a limit.
#[test]
fn unwritten_batches_do_not_accumulate() {
    simulated(|| {
        const DUPLICATE: &str = "INSERT INTO t(rowid) VALUES(1)";
        let (cluster, leader) = stalled();
        let _saved = save(&cluster, leader, 1);
        let duplicates = [(); 20].map(|()| {
            sleep(Duration::from_millis(10));
            cluster.begin(leader, &[DUPLICATE], WAIT_TIMEOUT)
        });
        let late = cluster.begin(leader, &[DUPLICATE], Duration::from_millis(50));
        let outcome = cluster.outcome(late);
        assert!(
            matches!(outcome, Err(RequestError::NotCommitted(_))),
            "{outcome:?}"
        );
        set_followers(&cluster, leader, DiskSpeed::Fast);
        for duplicate in duplicates {
            let reply = cluster.outcome(duplicate).unwrap().reply;
            assert_eq!(reply.errors().count(), 1);
        }
    });
}

#[test]
fn retry_of_a_pending_write_runs_once() {
    simulated(|| {
        let (cluster, leader) = stalled();
        let attempts = [(); 2].map(|()| {
            let attempt = idempotency::begin(&cluster, leader, "a", "INSERT INTO t VALUES(1)");
            let_run();
            attempt
        });
        set_followers(&cluster, leader, DiskSpeed::Fast);
        let [first, second] = attempts.map(|attempt| cluster.outcome(attempt).unwrap());
        assert_eq!(first.raft_index, second.raft_index);
        assert_rows(&cluster, &[1]);
    });
}

/// Asserts that the commit of `sql` starts after a pending one, and that the next waits for it.
fn assert_exclusive(sql: &str) {
    for texts in [
        ["INSERT INTO t VALUES(1)", sql],
        [sql, "INSERT INTO t VALUES(1)"],
    ] {
        let (cluster, leader) = stalled();
        let exclusive = counter(&cluster, leader, NodeCounter::CommitsExclusive);
        let writes = texts.map(|sql| {
            let write = cluster.begin(leader, &[sql], WAIT_TIMEOUT);
            let_run();
            write
        });
        set_followers(&cluster, leader, DiskSpeed::Fast);
        for write in writes {
            assert_eq!(cluster.outcome(write).unwrap().reply.errors().count(), 0);
        }
        assert_eq!(counter(&cluster, leader, NodeCounter::CommitsPipelined), 0);
        assert_eq!(
            counter(&cluster, leader, NodeCounter::CommitsExclusive),
            exclusive + 1
        );
        assert_rows(&cluster, &[1]);
    }
}

#[test]
fn large_commit_is_exclusive() {
    simulated(|| assert_exclusive("INSERT INTO other VALUES(randomblob(100000))"));
}

#[test]
fn setting_is_exclusive() {
    simulated(|| assert_exclusive("PRAGMA secure_delete=ON"));
}

/// A load compares its file with the published database, which must be the latest one.
#[test]
fn load_waits_for_pending_commits() {
    simulated(|| {
        let (cluster, leader) = stalled();
        let dir = wal_tests::scratch::in_memory();
        let path = dir.path().join("copy");
        set_followers(&cluster, leader, DiskSpeed::Fast);
        let copy = cluster.assert_identical();
        copy.execute("VACUUM INTO ?", [path.to_str()]).unwrap();
        let file = std::fs::read(path).unwrap();
        set_followers(&cluster, leader, DiskSpeed::SyncsHang);
        let _saved = save(&cluster, leader, 1);
        let load = cluster.at(leader, |node| async move {
            let upload = node.upload().await?.push(&file).await?.finish().await?;
            node.load(upload, Default::default(), None, WAIT_TIMEOUT, None)
                .await
        });
        let_run();
        set_followers(&cluster, leader, DiskSpeed::Fast);
        assert_eq!(cluster.outcome(load).unwrap().reply.error, None);
        assert_rows(&cluster, &[]);
    });
}
