//! Mounts of named databases, and of several at once.

use std::fs;

use serde_json::json;
use wal_tests::databases::{
    OPEN_USERS, client, create, delete, execute, holders, query, record, token,
};
use wal_tests::mount::{Mount, wait};

use super::fixture::{COUNTER, FILL, Fixture, INCREMENT, SCHEMA};
use super::fixture::{assert_contains, assert_rejected, shell, shell_at, wait_for};

/// Creates databases with a counter each, and returns the address of the first node.
fn add(fixture: &Fixture, names: &[&str]) -> String {
    let address = fixture.cluster.address(0);
    for name in names {
        create(address, name);
        execute(address, name, SCHEMA);
    }
    address.to_owned()
}

fn spawn(address: &str, flags: &[&str], command: &[&str]) -> Mount {
    let mut mount = Mount::prepare(&[address.to_owned()], flags, command);
    mount.spawn();
    mount
}

/// Starts a mount that competes for the lease.
fn host(address: &str, databases: &str) -> Mount {
    let mount = spawn(address, &["-database", databases], &["sleep", "600"]);
    mount.wait_log("waiting for the lease");
    mount
}

#[track_caller]
fn assert_counters(address: &str, expected: &[(&str, i64)]) {
    for (name, value) in expected {
        assert_eq!(query(address, name, COUNTER), json!([[value]]), "{name}");
    }
}

#[track_caller]
fn assert_fails(mut mount: Mount, message: &str) {
    assert_eq!(mount.wait_end().code(), Some(1));
    assert_contains(&mount.log_text(), message);
    assert!(!mount.is_mounted());
}

const STARTED: &str = "started the command";

#[test]
fn each_file_is_an_independent_database() {
    let flags = ["-database-sleep-after=1s", "-transaction-idle-timeout=20s"];
    let Some((fixture, relay)) = Fixture::behind_relay(&flags) else {
        return;
    };
    let address = add(&fixture, &["a", "b"]);
    let hosts = [relay.address.clone()];
    let mut mount = Mount::prepare_directory(&hosts, &["-database", "b,default,a,b"]);
    mount.spawn();
    mount.wait_ready();
    assert_eq!(fs::read_dir(mount.point()).unwrap().count(), 9);
    let [mut a, mut b] = ["a", "b"].map(|name| shell_at(&mount.file(name)));
    let both = format!(
        "ATTACH '{}' AS other; BEGIN IMMEDIATE; {INCREMENT}; UPDATE other.counter SET n = 7; \
         COMMIT; DETACH other",
        mount.file("default").display()
    );
    assert_eq!(a.run(&both), "");

    assert_eq!(a.run(&format!("BEGIN; {INCREMENT}")), "");
    relay.cut_database("a");
    a.send("COMMIT");
    assert_eq!(b.run(FILL), "");
    execute(&address, "b", "UPDATE counter SET n = 5");
    wait_for(&mut b, COUNTER, "5");
    b.run("PRAGMA wal_checkpoint");
    let check = format!("PRAGMA integrity_check; {COUNTER}");
    assert_eq!(shell_at(&mount.file("b")).run(&check), "ok 5");
    assert_counters(&address, &[("a", 1)]);
    relay.heal();
    assert_eq!(a.receive().unwrap(), "");
    assert_counters(&address, &[("a", 2), ("b", 5), ("default", 7)]);
    assert!(mount.stop().success());
}

#[test]
fn token_reads_only_its_database_and_never_writes() {
    let Some(fixture) = Fixture::start(1, &[OPEN_USERS]) else {
        return;
    };
    let address = add(&fixture, &["a", "b"]);
    let token = format!("-token={}", token(&address, "a"));
    for (flags, message) in [
        (&["-database", "a,c"][..], r#"database "c" not found"#),
        (&["-database=../a"], "invalid database name"),
        (&[&token, "-database", "a,b"], r#"database "b" not found"#),
        (&[&token], "pass --database NAME"),
    ] {
        assert_fails(spawn(&address, flags, &[]), message);
    }
    let mut mount = spawn(&address, &[&token, "-database", "a"], &["true"]);
    mount.wait_log("which no token has");
    assert!(mount.stop().success());
    assert!(!mount.log_text().contains(STARTED));

    let mount = Mount::start(&fixture.cluster.addresses(), &[&token, "-database", "a"]);
    let mut program = shell(&mount);
    assert_rejected(&mount, &mut program, INCREMENT, "which no token has");
    execute(&address, "a", INCREMENT);
    wait_for(&mut program, COUNTER, "1");
    assert_counters(&address, &[("a", 1)]);
}

#[test]
fn deleted_or_replaced_database_ends_the_mount() {
    let Some((fixture, relay)) = Fixture::behind_relay(&[OPEN_USERS]) else {
        return;
    };
    let address = add(&fixture, &["a", "b"]);
    let token = format!("-token={}", token(&address, "a"));
    let reader = Mount::start(&fixture.cluster.addresses(), &[&token, "-database", "a"]);
    let (deleted, replaced) = (host(&address, "a,default"), host(&relay.address, "b"));
    deleted.wait_log(STARTED);
    replaced.wait_log(STARTED);
    let mut program = shell(&replaced);
    assert_eq!(program.run(&format!("BEGIN; {INCREMENT}")), "");
    // This mount never sees that the name is unknown.
    relay.cut_database("b");
    program.send("COMMIT");
    delete(&address, "a");
    delete(&address, "b");
    add(&fixture, &["b"]);
    relay.heal();
    assert_fails(reader, r#"database "a": it was deleted, or"#);
    assert_fails(deleted, r#"database "a": it was deleted, or"#);
    assert_fails(replaced, r#"database "b": it was deleted and created"#);
    assert_contains(&program.receive().unwrap(), "error");
    assert_counters(&address, &[("b", 0)]);
}

#[test]
fn deposed_holder_can_write_to_no_database() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let address = add(&fixture, &["a", "b"]);
    let mut hosts = ["a,b", "b,a"].map(|it| spawn(&address, &["-database", it], &["sleep", "600"]));
    let has_started = |mount: &Mount| mount.log_text().contains(STARTED);
    wait("a holder", || hosts.iter().any(has_started));
    hosts.sort_by_key(has_started);
    let [standby, holder] = &hosts;
    standby.wait_log("it is held by");
    let mut programs = ["a", "b"].map(|name| shell_at(&holder.file(name)));
    for program in &mut programs {
        assert_eq!(program.run("BEGIN; UPDATE counter SET n = -5"), "");
    }
    assert!(!has_started(standby));
    holder.pause();
    standby.wait_log(STARTED);
    holder.resume();
    for (name, program) in ["a", "b"].iter().zip(&mut programs) {
        assert_rejected(holder, program, "COMMIT", "lost the lease");
        assert_eq!(shell_at(&standby.file(name)).run(INCREMENT), "");
    }
    holder.wait_log("killed the command");
    assert_counters(&address, &[("a", 1), ("b", 1)]);
}

#[test]
fn holder_that_is_cut_off_from_one_database_gives_up_all() {
    let Some((fixture, relay)) = Fixture::behind_relay(&[]) else {
        return;
    };
    let address = add(&fixture, &["a", "b"]);
    let holder = host(&relay.address, "a,b,default");
    holder.wait_log(STARTED);
    let mut standby = host(&address, "a,b,default");
    // The holder can still reach a database before this one, and one after it.
    relay.cut_database("b");
    standby.wait_log(STARTED);
    holder.wait_log("the command has ended");
    assert_rejected(&holder, &mut shell(&holder), INCREMENT, "lease");
    assert_eq!(shell(&standby).run(INCREMENT), "");
    relay.heal();
    standby.stop();
    wait("the second instance", || {
        holder.log_text().matches(STARTED).count() == 2
    });
    assert_eq!(shell(&holder).run(INCREMENT), "");
    assert_counters(&address, &[("a", 2)]);
}

#[test]
fn mount_follows_a_replica_to_another_node() {
    let Some(mut fixture) = Fixture::start(3, &["-database-replicas=1"]) else {
        return;
    };
    let old = holders(&record(&add(&fixture, &["a"]), "a"))[0];
    let address = fixture.cluster.address((old + 1) % 3).to_owned();
    let mount = host(&address, "a");
    mount.wait_log(STARTED);
    let (mut program, mut commits) = (shell(&mount), 0);
    std::thread::scope(|scope| {
        let removal = scope.spawn(|| {
            wait("the removal", || {
                let response = client().remove(&address, &format!("node{}", old + 1));
                response.is_ok_and(|it| it.status == 200)
            });
        });
        while !removal.is_finished() {
            assert_eq!(program.run(INCREMENT), "");
            commits += 1;
        }
    });
    fixture.cluster.kill(old);
    assert_eq!(program.run(INCREMENT), "");
    assert_counters(&address, &[("a", commits + 1)]);
    assert!(!mount.log_text().contains("the command has ended"));
}
