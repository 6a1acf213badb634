//! Time limits, capacity limits and fairness. All times are simulated.

use std::thread::sleep;
use std::time::{Duration, Instant};

use wal_tests::in_process::WAIT_TIMEOUT;
use wal_tests::subprocess::simulated;
use wallaby_runtime::requests::session::TransactionLimits;
use wallaby_sql::ErrorCode;

use super::fixture::{
    Connection, READ, assert_rows, no_idle_timeout, others, start, wait_transactions,
};

const READONLY: &str = "BEGIN TRANSACTION READONLY";

#[test]
fn idle_time_counts_only_while_others_wait() {
    simulated(|| {
        let idle_timeout = Duration::from_secs(1);
        let (cluster, leader) =
            start(|options| options.database.transactions.idle_timeout = idle_timeout);
        let mut client = Connection::writing(&cluster, leader, 1);
        sleep(idle_timeout * 3);
        let waiting = cluster.begin(leader, &["INSERT INTO t VALUES(2)"], WAIT_TIMEOUT);
        sleep(idle_timeout / 2);
        client.must(&cluster, leader, "COMMIT");
        cluster.outcome(waiting).unwrap();
        assert_rows(&cluster, &[1, 2]);
    });
}

/// A busy client outlasts the idle timeout, but cannot keep the lock by sending a statement just
/// before each one.
#[test]
fn active_holder_is_bounded_by_the_hold_timeout() {
    simulated(|| {
        let idle_timeout = Duration::from_secs(1);
        let (cluster, leader) = start(|options| {
            options.database.transactions.idle_timeout = idle_timeout;
            options.database.transactions.hold_timeout = idle_timeout * 3;
        });
        let timed_out = Err(ErrorCode::TransactionTimeout);
        for (n, pauses, commit) in [(1, 7, Ok(vec![])), (2, 8, timed_out)] {
            let mut client = Connection::writing(&cluster, leader, n);
            let waiting = cluster.begin(leader, &["INSERT INTO t VALUES(0)"], WAIT_TIMEOUT);
            for pause in 1..=pauses {
                sleep(idle_timeout * 2 / 5);
                assert_eq!(client.run(&cluster, leader, READ).is_ok(), pause < 8);
            }
            assert_eq!(client.run(&cluster, leader, "COMMIT"), commit);
            cluster.outcome(waiting).unwrap();
        }
        assert_rows(&cluster, &[1, 0, 0]);
    });
}

#[test]
fn age_limit_ends_active_and_abandoned_transactions() {
    simulated(|| {
        let age_max = Duration::from_secs(2);
        let (cluster, leader) = start(|options| options.database.transactions.age_max = age_max);
        let [follower, _] = others(leader);
        for begin in ["BEGIN IMMEDIATE", READONLY] {
            let began = Instant::now();
            let mut client = Connection::begin(&cluster, follower, begin);
            let error = cluster.wait("the age limit", |cluster| {
                sleep(age_max / 10);
                let outcome = client.run(cluster, follower, READ);
                outcome.err().ok_or_else(|| "still open".to_owned())
            });
            assert_eq!(error, ErrorCode::TransactionTimeout, "{begin}");
            assert!((age_max..age_max * 2).contains(&began.elapsed()), "{begin}");
        }
        let _ = Connection::writing(&cluster, follower, 1);
        let _ = Connection::begin(&cluster, follower, READONLY);
        for (node, open) in [(leader, [1, 0, 0]), (follower, [0, 1, 0])] {
            wait_transactions(&cluster, node, open);
        }
        for node in [leader, follower] {
            wait_transactions(&cluster, node, [0, 0, 0]);
        }
        assert_rows(&cluster, &[]);
    });
}

/// BEGINs get the lock in their order of arrival, and the ordinary writes that arrived during one
/// transaction run before the next, so neither kind can starve the other.
#[test]
fn transactions_alternate_with_ordinary_writes() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let mut holder = Connection::writing(&cluster, leader, 0);
        let begins = [1, 2, 3].map(|waiting| {
            let begin = Connection::default().send(&cluster, waiting % 3, "BEGIN IMMEDIATE");
            wait_transactions(&cluster, leader, [1, 0, waiting]);
            begin
        });
        for (n, begin) in (1..).zip(begins) {
            let sql = format!("INSERT INTO t VALUES(-{n})");
            let writes = [0, 1, 2].map(|node| cluster.begin(node, &[&sql], WAIT_TIMEOUT));
            sleep(Duration::from_millis(100));
            assert!(!begin.is_finished() && writes.iter().all(|write| !write.is_finished()));
            holder.must(&cluster, leader, "COMMIT");
            holder.receive(&cluster, begin).unwrap();
            holder.must(&cluster, leader, &format!("INSERT INTO t VALUES({n})"));
            for write in writes {
                cluster.outcome(write).unwrap();
            }
        }
        holder.must(&cluster, leader, "COMMIT");
        assert_rows(&cluster, &[0, -1, -1, -1, 1, -2, -2, -2, 2, -3, -3, -3, 3]);
    });
}

#[test]
fn continuous_writes_do_not_starve_begin() {
    simulated(|| {
        let (cluster, leader) = start(no_idle_timeout);
        let write = || cluster.begin(leader, &["INSERT INTO t VALUES(0)"], WAIT_TIMEOUT);
        // Writes arrive faster than batches commit, so the queue is never empty.
        let mut writes = vec![write(), write()];
        let mut client = Connection::default();
        let begin = client.send(&cluster, leader, "BEGIN IMMEDIATE");
        while !begin.is_finished() {
            assert!(writes.len() < 2000, "BEGIN is still waiting");
            writes.push(write());
            sleep(Duration::from_micros(50));
        }
        client.receive(&cluster, begin).unwrap();
        client.must(&cluster, leader, "ROLLBACK");
        for write in writes {
            cluster.outcome(write).unwrap();
        }
    });
}

#[test]
fn waiters_are_bounded_in_number_and_time() {
    simulated(|| {
        let (cluster, leader) = start(|options| {
            no_idle_timeout(options);
            options.database.transactions.waiters_max = 2;
        });
        let mut holder = Connection::writing(&cluster, leader, 1);
        let mut client = Connection::default();
        let brief = client.send_within(&cluster, leader, "BEGIN IMMEDIATE", Duration::from_secs(1));
        let disconnecting = client.send(&cluster, others(leader)[0], "BEGIN IMMEDIATE");
        wait_transactions(&cluster, leader, [1, 0, 2]);
        assert_eq!(
            client.run(&cluster, leader, "BEGIN IMMEDIATE"),
            Err(ErrorCode::BUSY)
        );
        assert!(!brief.is_finished(), "the excess BEGIN must fail at once");
        assert_eq!(client.receive(&cluster, brief), Err(ErrorCode::BUSY));
        assert!(client.is_autocommit());
        disconnecting.abort();
        sleep(Duration::from_secs(1));
        // Both slots are free again, and neither former waiter gets the lock.
        let begins = [1, 2].map(|waiting| {
            let begin = client.send(&cluster, leader, "BEGIN IMMEDIATE");
            sleep(Duration::from_millis(100));
            wait_transactions(&cluster, leader, [1, 0, waiting]);
            begin
        });
        for begin in begins {
            holder.must(&cluster, leader, "COMMIT");
            holder.receive(&cluster, begin).unwrap();
        }
        holder.must(&cluster, leader, "COMMIT");
        assert_rows(&cluster, &[1]);
    });
}

#[test]
fn only_idle_readers_lose_their_slots() {
    simulated(|| {
        let idle_timeout = Duration::from_secs(1);
        let (cluster, leader) = start(|options| {
            options.database.transactions = TransactionLimits {
                idle_timeout,
                readers_max: 2,
                ..options.database.transactions
            };
        });
        let [follower, _] = others(leader);
        let mut active = Connection::begin(&cluster, follower, READONLY);
        let mut idle = Connection::begin(&cluster, follower, READONLY);
        active.must(&cluster, follower, READ);
        let mut third = Connection::default();
        let excess = third.send_within(&cluster, follower, READONLY, idle_timeout / 5);
        assert_eq!(third.receive(&cluster, excess), Err(ErrorCode::BUSY));
        // Neither writes nor autocommit reads need a slot.
        let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        assert_eq!(third.run(&cluster, follower, READ), Ok(vec![1]));
        for _ in 0..3 {
            sleep(idle_timeout / 2);
            assert_eq!(active.run(&cluster, leader, READ), Ok(vec![]));
        }
        third.must(&cluster, follower, READONLY);
        assert_eq!(third.run(&cluster, follower, READ), Ok(vec![1]));
        assert_eq!(active.run(&cluster, follower, READ), Ok(vec![]));
        let evicted = idle.run(&cluster, follower, READ);
        assert_eq!(evicted, Err(ErrorCode::TransactionTimeout));
    });
}

#[test]
fn readers_wait_for_a_slot_in_order_of_arrival() {
    simulated(|| {
        let (cluster, leader) = start(|options| {
            no_idle_timeout(options);
            options.database.transactions.readers_max = 1;
            options.database.transactions.waiters_max = 3;
        });
        let [follower, _] = others(leader);
        let mut reader = Connection::begin(&cluster, follower, READONLY);
        let [first, disconnecting, second] = [(); 3].map(|()| {
            let begin = Connection::default().send(&cluster, follower, READONLY);
            sleep(Duration::from_millis(700));
            begin
        });
        let excess = Connection::default().run(&cluster, follower, READONLY);
        assert_eq!(excess, Err(ErrorCode::BUSY));
        disconnecting.abort();
        let mut rows = Vec::new();
        for (n, begin) in [(1, first), (2, second)] {
            let _ = cluster.commit(leader, &[&format!("INSERT INTO t VALUES({n})")]);
            rows.push(n);
            sleep(Duration::from_secs(1));
            assert!(!begin.is_finished());
            reader.must(&cluster, follower, "COMMIT");
            reader.receive(&cluster, begin).unwrap();
            assert_eq!(reader.run(&cluster, follower, READ), Ok(rows.clone()));
            wait_transactions(&cluster, follower, [0, 1, 0]);
        }
    });
}
