//! The guarantees of COMMIT and of the write lock, under faults.

use std::thread;
use std::time::Duration;

use wal_tests::mount::Mount;
use wal_tests::process::Signal;

use super::fixture::{
    COUNTER, FILL, Fixture, INCREMENT, SHORT_IDLE_TIMEOUT, assert_contains, assert_rejected, shell,
    wait_for,
};
use super::relay::Direction;

/// Enough for a commit that wrongly does not wait.
const BRIEFLY: Duration = Duration::from_millis(200);
const STALE: &str = "the mount is out of date";
const ALLOW_STALE: [&str; 1] = ["-allow-stale-reads"];

#[test]
fn commit_is_invisible_until_a_quorum_has_it() {
    let Some(mut fixture) = Fixture::start(2, &[]) else {
        return;
    };
    // Without a quorum, other mounts suspend their reads.
    let [a, b] = [(); 2].map(|()| Mount::start(&fixture.cluster.addresses(), &ALLOW_STALE));
    let (mut writer, mut readers) = (shell(&a), [shell(&a), shell(&b)]);
    for (before, level) in (0..).zip(["OFF", "NORMAL", "FULL", "EXTRA"]) {
        let begin = format!("PRAGMA synchronous = {level}; BEGIN; {INCREMENT}");
        assert_eq!(writer.run(&begin), "");
        let follower = 1 - fixture.cluster.wait_leader();
        fixture.cluster.kill(follower);
        writer.send("COMMIT");
        assert!(writer.is_blocked_for(BRIEFLY), "{level}");
        for reader in &mut readers {
            assert_eq!(reader.run(COUNTER), before.to_string());
        }
        fixture.cluster.start_node(follower);
        assert_eq!(writer.receive().unwrap(), "");
        fixture.assert_state(before + 1, &[&a, &b]);
    }
}

#[test]
fn no_update_is_lost_beside_http() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let (a, b) = (fixture.mount(), fixture.mount());
    thread::scope(|scope| {
        for mut program in [&a, &a, &b, &b].map(shell) {
            scope.spawn(move || {
                for _ in 0..40 {
                    let n = program.run(&format!("BEGIN IMMEDIATE; {COUNTER}"));
                    let update = format!("UPDATE counter SET n = {n} + 1; COMMIT");
                    assert_eq!(program.run(&update), "");
                }
            });
        }
        for _ in 0..40 {
            fixture.write(INCREMENT);
        }
    });
    fixture.assert_state(200, &[&a, &b]);
}

#[test]
fn locks_and_snapshots_span_mounts() {
    let Some(mut fixture) = Fixture::start(1, &["-transaction-idle-timeout", "20s"]) else {
        return;
    };
    let (a, b) = (fixture.mount(), fixture.mount());
    let (mut writer, mut other) = (shell(&a), shell(&b));
    assert_eq!(other.run(&format!("BEGIN; {COUNTER}")), "0");
    assert_eq!(
        writer.run(&format!("{FILL}; {FILL}; {FILL}; {INCREMENT}")),
        ""
    );
    wait_for(&mut shell(&b), COUNTER, "1");
    assert_eq!(other.run("SELECT count(*) FROM big"), "0");
    assert_contains(&other.run(INCREMENT), "database is locked");
    assert_eq!(other.run("ROLLBACK; PRAGMA busy_timeout = 0"), "0");

    assert_eq!(writer.run(&format!("BEGIN; {INCREMENT}")), "");
    assert_contains(&other.run(INCREMENT), "database is locked");
    assert_eq!(writer.run("COMMIT"), "");
    // The other mount must not keep the lock that its program no longer wants.
    fixture.write(INCREMENT);
    fixture.assert_state(3, &[&a, &b]);
}

#[test]
fn killed_program_releases_the_lock() {
    // The limit is longer than the timeout of an HTTP write.
    let Some((mut fixture, relay)) = Fixture::behind_relay(&["-transaction-idle-timeout", "20s"])
    else {
        return;
    };
    let mount = relay.mount();
    let (mut spilling, mut committing) = (shell(&mount), shell(&mount));
    assert_eq!(spilling.run(&format!("BEGIN; {INCREMENT}; {FILL}")), "");
    spilling.signal(Signal::KILL);
    fixture.write(INCREMENT);
    fixture.assert_state(1, &[&mount]);

    assert_eq!(committing.run(&format!("BEGIN; {INCREMENT}")), "");
    relay.discard(Direction::FromNode);
    committing.send("COMMIT");
    fixture.wait_counter(2);
    committing.signal(Signal::KILL);
    relay.disconnect();
    fixture.assert_state(2, &[&mount]);
    assert_eq!(shell(&mount).run(INCREMENT), "");
    fixture.assert_state(3, &[&mount]);
}

#[test]
fn frozen_program_loses_the_lock() {
    let Some(mut fixture) = Fixture::start(1, &SHORT_IDLE_TIMEOUT) else {
        return;
    };
    let (a, b) = (fixture.mount(), fixture.mount());
    let (mut frozen, mut reader) = (shell(&a), shell(&a));
    assert_eq!(
        frozen.run(&format!("BEGIN; UPDATE counter SET n = -1; {FILL}")),
        ""
    );
    frozen.signal(Signal::STOP);
    assert_eq!(shell(&b).run(INCREMENT), "");
    a.wait_log(STALE);
    reader.send(COUNTER);
    assert!(reader.is_blocked_for(BRIEFLY));
    frozen.signal(Signal::CONT);
    assert_rejected(&a, &mut frozen, "COMMIT", "");
    a.wait_log("the mount is up to date");
    assert_eq!(reader.receive().unwrap(), "1");
    assert_eq!(frozen.run(COUNTER), "1");
    fixture.assert_state(1, &[&a, &b]);
}

#[test]
fn frozen_mount_loses_the_lock() {
    let Some(mut fixture) = Fixture::start(1, &SHORT_IDLE_TIMEOUT) else {
        return;
    };
    let (a, b) = (fixture.mount(), fixture.mount());
    let (mut holder, mut other) = (shell(&a), shell(&b));
    assert_eq!(holder.run("BEGIN; UPDATE counter SET n = -1"), "");
    a.pause();
    assert_eq!(other.run(&format!("{INCREMENT}; {INCREMENT}")), "");
    a.resume();
    assert_rejected(&a, &mut holder, "COMMIT", "");
    fixture.assert_state(2, &[&a, &b]);
}

#[test]
fn open_transaction_survives_the_loss_of_any_node() {
    let Some(mut fixture) = Fixture::start(3, &[]) else {
        return;
    };
    // The mount must learn the other members.
    let mount = Mount::start(&fixture.cluster.addresses()[2..], &[]);
    let mut program = shell(&mount);
    let cluster = &mut fixture.cluster;
    for is_killed in [false, true] {
        for node in [None, Some(0), Some(1), Some(2)] {
            let node = node.unwrap_or_else(|| cluster.wait_leader());
            assert_eq!(program.run(&format!("BEGIN; {INCREMENT}")), "");
            if is_killed {
                cluster.kill(node);
            } else {
                assert!(cluster.stop(node).success());
            }
            assert_eq!(program.run("COMMIT"), "");
            cluster.start_node(node);
            cluster.wait_all_ready();
        }
    }
    fixture.assert_state(8, &[&mount]);
}

#[test]
fn commit_lost_on_its_way_is_resent() {
    let Some((mut fixture, relay)) = Fixture::behind_relay(&[]) else {
        return;
    };
    let mount = relay.mount();
    let mut program = shell(&mount);
    assert_eq!(program.run(&format!("BEGIN; {INCREMENT}; {FILL}")), "");
    // Only the silence tells either side that the connection is broken.
    relay.discard(Direction::ToNode);
    assert_eq!(program.run("COMMIT"), "");
    fixture.assert_state(1, &[&mount]);
}

#[test]
fn restarted_node_recognizes_resent_commit() {
    let Some((mut fixture, relay)) = Fixture::behind_relay(&[]) else {
        return;
    };
    let mount = relay.mount();
    let mut program = shell(&mount);
    assert_eq!(program.run(&format!("BEGIN; {INCREMENT}")), "");
    relay.discard(Direction::FromNode);
    program.send("COMMIT");
    fixture.wait_counter(1);
    relay.cut();
    fixture.post("/snapshot", b"");
    fixture.cluster.kill(0);
    fixture.cluster.start_node(0);
    fixture.cluster.wait_ready(0);
    fixture.write(INCREMENT);
    relay.heal();
    assert_eq!(program.receive().unwrap(), "");
    fixture.assert_state(2, &[&mount]);
}

/// Takes the 30 s for which a mount tries to learn an outcome.
#[test]
fn cut_off_mount_reports_unknown_outcome_and_old_data() {
    let Some((mut fixture, relay)) = Fixture::behind_relay(&[]) else {
        return;
    };
    let hosts = std::slice::from_ref(&relay.address);
    let (a, b) = (relay.mount(), Mount::start(hosts, &ALLOW_STALE));
    let (mut program, mut other) = (shell(&a), shell(&b));
    assert_eq!(program.run(&format!("BEGIN; {INCREMENT}")), "");
    relay.discard(Direction::FromNode);
    program.send("COMMIT");
    fixture.wait_counter(1);
    relay.cut();

    b.wait_log(STALE);
    assert_eq!(other.run(COUNTER), "0");
    other.run("PRAGMA busy_timeout = 0");
    assert_contains(&other.run(INCREMENT), "database is locked");

    assert_contains(&program.receive().unwrap(), "disk I/O error");
    assert_contains(&a.log_text(), "commit outcome unknown");
    assert!(!a.log_text().contains("commit rejected"));
    program.send(COUNTER);
    assert!(program.is_blocked_for(BRIEFLY));
    relay.heal();
    assert_eq!(program.receive().unwrap(), "1");
    assert_eq!(program.run(INCREMENT), "");
    fixture.assert_state(2, &[&a, &b]);
}
