//! A command runs only from a path that has the record of its database and its application.

use std::fs;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{create, delete, execute, query};
use wal_tests::mount::{Mount, wait};
use wal_tests::{process, scratch};

use super::adoption::assert_refused;
use super::fixture::{
    COUNTER, Fixture, INCREMENT, SCHEMA, assert_contains, is_root, shell, shell_at,
};
use crate::health::set_flag;

const OTHER: &str = "belongs to a database";
const NO_RECORD: &str = "this path has no record";
const OTHER_APPLICATION: &str = "another application uses the database";
/// A path and a command that increments its counter.
const APPLICATION: &str = "MNT/a.db -- sqlite3 MNT/a.db UPDATE\tcounter\tSET\tn=n+1";

/// Asserts that the mount does not start, and runs the command that it has printed.
#[track_caller]
pub(super) fn refuse_and_rebind(mount: &mut Mount, message: &str) {
    assert_refused(mount, message);
    let log = mount.log_text();
    let mut quoted = log.split('`');
    let flags = quoted
        .find_map(|it| it.strip_prefix("wallaby mount"))
        .unwrap();
    let line = format!("'{}' mount{flags}", process::binary().display());
    mount.run_script(&line).unwrap();
}

/// Replaces the arguments after `--cache DIR`. `MNT` stands for the mount's directory.
fn with<'a>(mount: &'a mut Mount, arguments: &str) -> &'a mut Mount {
    let point = mount.point().display().to_string();
    let words = arguments.split(' ').map(|word| word.replace("MNT", &point));
    mount.command_line.splice(6.., words);
    mount
}

#[track_caller]
fn assert_runs(mount: &mut Mount) {
    mount.spawn();
    assert!(mount.wait_end().success());
}

/// Like [`with`], for a command that runs `script` in the mount's directory.
fn with_script<'a>(mount: &'a mut Mount, arguments: &str, script: &str) -> &'a mut Mount {
    let script = format!("cd '{}'; {script}", mount.point().display());
    with(mount, &format!("{arguments} -- sh -ec"))
        .command_line
        .push(script);
    mount
}

fn copy_record(from: &Mount, to: &Mount, name: &str) {
    fs::create_dir_all(to.point()).unwrap();
    fs::copy(from.point().join("a.db.wallaby"), to.point().join(name)).unwrap();
}

#[track_caller]
fn increment(mount: &mut Mount, names: &[&str]) {
    mount.spawn();
    mount.wait_ready();
    for name in names {
        assert_eq!(shell_at(&mount.file(name)).run(INCREMENT), "");
    }
    assert!(mount.stop().success());
}

#[test]
fn path_rejects_another_database_until_it_is_rebound() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let address = fixture.cluster.address(0);
    for (name, path, advice) in [
        ("a", "MNT/a.db", "Mount it with --database a,"),
        ("b", "MNT", NO_RECORD),
    ] {
        let mount = &mut Mount::prepare(&fixture.cluster.addresses(), &[], &[]);
        let own = format!("-database {name} {path}");
        create(address, name);
        execute(address, name, SCHEMA);
        increment(with(mount, &own), &[name]);
        assert_refused(with(mount, &format!("{path} -- true")), advice);
        delete(address, name);
        create(address, name);
        assert_refused(with(mount, &format!("-create {own} -- true")), OTHER);
        execute(address, name, SCHEMA);
        refuse_and_rebind(with(mount, &own), OTHER);
        increment(mount, &[name]);
        assert_eq!(query(address, name, COUNTER), json!([[1]]));
        refuse_and_rebind(with(mount, &format!("{path} -- true")), advice);
        assert_runs(mount);
    }
    assert_eq!(fixture.counter(), 0);
}

#[test]
fn empty_database_needs_create_and_an_emptied_one_needs_more() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let address = &fixture.cluster.address(0).to_owned();
    create(address, "a");
    let mount = &mut Mount::prepare(&fixture.cluster.addresses(), &[], &[]);
    assert_refused(with(mount, "-database a,default MNT -- true"), NO_RECORD);
    assert_refused(with(mount, "-database a MNT/a.db -- true"), NO_RECORD);
    // This standby has the wrong --database.
    create(address, "b");
    let standby = &mut Mount::prepare(&fixture.cluster.addresses(), &[], &[]);
    refuse_and_rebind(with(standby, "-database b MNT/a.db -- true"), NO_RECORD);
    assert_refused(standby, "is now empty; check --database");
    with(mount, "-create -database a MNT/a.db -- sleep 600").spawn();
    mount.wait_log("started the command");
    assert_eq!(shell(mount).run(SCHEMA), "");
    let has_tables = "grep tables mnt/a.db.wallaby";
    wait("the record", || mount.run_script(has_tables).is_ok());
    let binary = process::binary().display();
    let load =
        format!("sqlite3 x VACUUM; '{binary}' import -replace -host {address} -database a x");
    mount.run_script(&load).unwrap();
    fixture
        .cluster
        .wait_problem(0, "mount_lease", &["is now empty"]);
    mount.stop();
    assert_eq!(mount.log_text().matches("started the command").count(), 1);
    refuse_and_rebind(mount, "is now empty");
    assert_runs(with(mount, "-database a MNT/a.db -- true"));
}

#[test]
fn only_a_path_with_the_record_becomes_a_standby() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    create(&hosts[0], "a");
    let [first, other, copied, rebound] = &mut [(); 4].map(|()| Mount::prepare(&hosts, &[], &[]));
    let own = &format!("-database a {APPLICATION}");
    first
        .run_script(&format!("mkdir mnt; sqlite3 mnt/a.db '{SCHEMA}'"))
        .unwrap();
    with(first, "-database a MNT/a.db -- sleep 600").spawn();
    first.wait_log("started the command");
    // A second application and a fresh staging container, whether or not the first one runs.
    let refuse_others = |other: &mut Mount| {
        assert_refused(with(other, &format!("-create {own}")), OTHER_APPLICATION);
        assert_refused(with(other, own), NO_RECORD);
    };
    refuse_others(other);
    first.stop();
    refuse_others(other);
    // No command has run on the default database, but it has tables.
    assert_refused(
        with(other, &format!("-create {APPLICATION}")),
        "without tables",
    );
    // A mount without a command does not earn the right to run one.
    increment(with(other, "-create -database a MNT/a.db"), &["a"]);
    refuse_others(other);

    copy_record(first, copied, "renamed.db.wallaby");
    assert_runs(with(copied, &own.replace("a.db", "renamed.db")));
    refuse_and_rebind(with(rebound, own), NO_RECORD);
    assert_runs(rebound);
    assert_runs(with(first, own));
    assert_eq!(query(&hosts[0], "a", COUNTER), json!([[4]]));
    assert_eq!(fixture.counter(), 0);
}

#[test]
fn empty_database_goes_to_the_one_application_that_fills_it() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    create(&hosts[0], "a");
    let [early, first, second] = &mut [(); 3].map(|()| Mount::prepare(&hosts, &[], &[]));
    let new = "-create -database a MNT/a.db";
    assert_runs(with_script(early, new, "true"));
    // Both find the database empty, and without a command.
    let script = format!("until [ -e ../go ]; do sleep 0.1; done; sqlite3 a.db '{SCHEMA}'");
    fixture.cluster.pause(0);
    with_script(first, new, &script).spawn();
    with_script(second, new, &script).spawn();
    fixture.cluster.resume(0);
    wait("a mount to exit", || {
        first.has_ended() || second.has_ended()
    });
    let (winner, loser) = if first.has_ended() {
        (second, first)
    } else {
        (first, second)
    };
    assert_eq!(loser.wait_end().code(), Some(1));
    assert_contains(&loser.log_text(), OTHER_APPLICATION);
    loser
        .run_script("rm -rf mnt; mkdir mnt; sqlite3 mnt/a.db 'CREATE TABLE local(x)'")
        .unwrap();
    assert_refused(loser, OTHER_APPLICATION);
    winner.run_script("touch go").unwrap();
    assert!(winner.wait_end().success());
    assert_refused(early, OTHER_APPLICATION);
    assert_runs(with(winner, &format!("-database a {APPLICATION}")));
    assert_eq!(query(&hosts[0], "a", COUNTER), json!([[1]]));

    // An application that has left its database empty is no obstacle to an adoption.
    create(&hosts[0], "b");
    early.run_script("rm -r mnt").unwrap();
    assert_runs(with(early, "-create -database b MNT/a.db -- true"));
    assert_runs(with(loser, "-database b MNT/a.db -- true"));
    assert_eq!(
        query(&hosts[0], "b", "SELECT count(*) FROM local"),
        json!([[0]])
    );
    assert_refused(early, OTHER_APPLICATION);
}

#[test]
fn killed_create_can_be_repeated() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    create(&hosts[0], "a");
    let mount = &mut Mount::prepare(&hosts, &[], &[]);
    let new = "-create -database a MNT/a.db";
    // This leaves what a kill between the placeholder and the record does.
    assert_runs(with_script(mount, new, "rm a.db.wallaby"));
    with_script(mount, new, "echo serving; exec sleep 600").spawn();
    mount.wait_log("serving");
    mount.kill();
    let script = format!("sqlite3 a.db '{SCHEMA}'");
    assert_runs(with_script(mount, "-database a MNT/a.db", &script));
    assert_runs(with(mount, &format!("-create -database a {APPLICATION}")));
    assert_eq!(query(&hosts[0], "a", COUNTER), json!([[1]]));
}

#[test]
fn container_without_a_volume_runs_with_a_read_only_record() {
    let Some(mut fixture) = is_root().then(|| Fixture::start(1, &[])).flatten() else {
        return;
    };
    let source = Mount::prepare(&fixture.cluster.addresses(), &[], &["true"]);
    let record = source.point().join("default.db.wallaby");
    let volume = format!(
        "mkdir mnt; touch mnt/a.db.wallaby; mount --bind -o ro '{}' mnt/a.db.wallaby",
        record.display()
    );
    // The second container gets a record that is out of date.
    for counter in 1..=2 {
        let container = &mut Mount::prepare(&fixture.cluster.addresses(), &[], &[]);
        container.run_script(&volume).unwrap();
        assert_runs(with(container, APPLICATION));
        assert_eq!(fixture.counter(), counter);
        recover_at_new_address(&mut fixture.cluster);
        fixture.cluster.wait_leader();
    }
}

#[test]
fn path_of_version_0_5_keeps_its_application() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    let [holder, standby, new] = &mut [(); 3].map(|()| Mount::prepare(&hosts, &[], &[]));
    for mount in [&mut *holder, standby] {
        with(mount, "MNT/a.db").spawn();
        mount.wait_log("mounted");
        mount.stop();
        let downgrade = "sed -i /^application/d mnt/a.db.wallaby; cat mnt/*.wallaby >> mnt/a.db";
        mount.run_script(downgrade).unwrap();
    }
    assert_runs(with(holder, &format!("-create {APPLICATION}")));
    // The leader knows an application of 0.5.0 by the CRC-32 of "a.db".
    let is_same = "grep -x 'application 0000000032208a47' mnt/a.db.wallaby";
    holder.run_script(is_same).unwrap();
    standby.run_script("rm mnt/a.db.wallaby").unwrap();
    assert_runs(with(standby, APPLICATION));
    refuse_and_rebind(with(new, APPLICATION), NO_RECORD);
    assert_runs(new);
    assert_eq!(fixture.counter(), 3);
}

fn wait_counter(archive: &str, name: &str, counter: &str) {
    wait("the archive to have the last commit", || {
        let dir = scratch::on_disk();
        let to = dir.path().to_str().unwrap();
        let output = process::run(&["restore", "-database", name, archive, to]);
        let file = dir.path().join("restored.db");
        output.status.success() && shell_at(&file).run(COUNTER) == counter
    });
}

fn wait_archived(archive: &str, counter: &str) {
    for name in ["default", "a"] {
        wait_counter(archive, name, counter);
    }
}

/// Waits until the archive has the counters, and starts the node without its data.
fn lose_cluster(fixture: &mut Fixture, archive: &str, counter: &str) {
    wait_archived(archive, counter);
    fixture.cluster.stop(0);
    fs::remove_dir_all(fixture.cluster.data_dir(0)).unwrap();
    fixture.cluster.start_all(&Formation::Join);
}

fn init(flags: &[&str], source: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Init, flags);
    cluster.start_node(0);
    let started = process::run(&[&["init", "-host", cluster.address(0)], source].concat());
    assert!(started.status.success(), "{started:?}");
    cluster
}

fn copy_of(archive: &str) -> ProcessCluster {
    init(&[], &["-copy", archive])
}

fn recover_at_new_address(cluster: &mut ProcessCluster) {
    cluster.stop(0);
    cluster.move_node(0);
    let peers = json!([{ "id": "node1", "address": cluster.flag(0, "-raft-addr") }]);
    let file = cluster.data_dir(0).join("raft/peers.json");
    fs::write(file, peers.to_string()).unwrap();
    cluster.start_node(0);
}

#[test]
fn application_follows_its_named_database_to_a_recovered_cluster() {
    let Some(Fixture { mut cluster }) = Fixture::start(1, &[]) else {
        return;
    };
    create(cluster.address(0), "a");
    let mount = &mut Mount::prepare(&cluster.addresses(), &[], &[]);
    assert_runs(with(mount, "-create -database a MNT/a.db -- true"));
    recover_at_new_address(&mut cluster);
    cluster.address(0).clone_into(&mut mount.command_line[3]);
    assert_runs(mount);
}

#[test]
fn identity_outlasts_restores_and_recoveries() {
    let dir = scratch::on_disk();
    let archive = &format!("file://{}/archive", dir.path().display());
    let Some(mut fixture) = Fixture::start(1, &["-archive", archive, "-auto-restore", archive])
    else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    create(&hosts[0], "a");
    execute(&hosts[0], "a", SCHEMA);
    let application = &mut Mount::prepare(&hosts, &["-database", "a"], &["true"]);
    assert_runs(application);
    let both = &mut Mount::prepare(&hosts, &["-database", "a,default"], &[]);
    increment(both, &["a", "default"]);
    // This path misses the first restore, so that only the permanent identity can match.
    let idle = &mut Mount::prepare_directory(&hosts, &[]);
    increment(idle, &[]);
    lose_cluster(&mut fixture, archive, "1");
    assert_eq!(query(&hosts[0], "a", COUNTER), json!([[1]]));
    let cluster = &mut fixture.cluster;
    cluster.wait_problem(0, "mount_lease", &["since the restore"]);
    assert_runs(application);
    wait("the status to notice the application", || {
        let status = process::run(&["status", "-host", &hosts[0]]).stdout;
        !status.is_empty() && !String::from_utf8_lossy(&status).contains("since the restore")
    });
    assert_runs(&mut Mount::prepare(&hosts, &[], &["true"]));
    increment(both, &["a", "default"]);

    let arguments = fixture.cluster.arguments(0);
    arguments.retain(|word| !["-archive", "-auto-restore", archive].contains(&word.as_str()));
    lose_cluster(&mut fixture, archive, "2");
    assert_refused(with(idle, "MNT -- true"), OTHER);
    let restored = process::run(&["restore", "-host", &hosts[0], archive]);
    assert!(restored.status.success(), "{restored:?}");
    let cluster = &mut fixture.cluster;
    cluster.wait_problem(0, "mount_lease", &["since the restore"]);
    refuse_and_rebind(with(application, "MNT/other.db -- true"), NO_RECORD);
    cluster.wait_problem(0, "mount_lease", &["since the restore"]);
    assert_runs(application);

    recover_at_new_address(cluster);
    cluster.address(0).clone_into(&mut idle.command_line[3]);
    increment(with(idle, "MNT"), &["default"]);
    assert_eq!(fixture.counter(), 3);
}

#[test]
fn path_of_a_stopped_copy_rejects_a_production_that_was_restored_too() {
    let dir = scratch::on_disk();
    let [first, second, third] =
        &["1", "2", "3"].map(|name| format!("file://{}/{name}", dir.path().display()));
    let Some(original) = Fixture::start(1, &["-archive", first]) else {
        return;
    };
    let recover = |source: &str, to: &str| init(&["-archive", to], &["-recover", "-yes", source]);
    let point = |mount: &mut Mount, cluster: &ProcessCluster| {
        cluster.address(0).clone_into(&mut mount.command_line[3]);
        with(mount, APPLICATION);
    };
    let run_new = |mount: &mut Mount, cluster: &ProcessCluster| {
        point(mount, cluster);
        refuse_and_rebind(mount, NO_RECORD);
        assert_runs(mount);
    };
    let run = |mount: &mut Mount, cluster: &ProcessCluster| {
        point(mount, cluster);
        assert_runs(mount);
    };
    let [holder, standby, older, newer] = &mut [(); 4].map(|()| Mount::prepare(&[], &[], &[]));
    run_new(holder, &original.cluster);
    copy_record(holder, standby, "a.db.wallaby");
    wait_counter(first, "default", "1");
    drop(original);
    run_new(older, &copy_of(first));
    let production = recover(first, second);
    run(holder, &production);
    run(standby, &production);
    wait_counter(second, "default", "3");
    run_new(newer, &copy_of(second));
    for staging in [older, newer] {
        point(staging, &production);
        assert_refused(staging, "has another copy");
    }
    run(holder, &production);
    wait_counter(second, "default", "4");
    drop(production);
    let successor = recover(second, third);
    run(holder, &successor);
    run(standby, &successor);
    wait_counter(third, "default", "6");
}

#[test]
fn copy_is_mounted_in_place_of_its_original_only_once_that_is_gone() {
    let dir = scratch::on_disk();
    let archive = &format!("file://{}/archive", dir.path().display());
    let users = dir.path().join("users.json");
    let allowed = json!([{"username": "admin", "password": "secret", "perms": ["all"]},
        {"username": "*", "perms": ["ready", "status", "query", "execute", "databases", "join"]}]);
    fs::write(&users, allowed.to_string()).unwrap();
    let flags = ["-archive", archive, "-auth", users.to_str().unwrap()];
    let Some(mut production) = Fixture::start(3, &flags) else {
        return;
    };
    let hosts = production.cluster.addresses();
    create(&hosts[0], "a");
    let admin = &format!("admin:secret@{}", hosts[0]);
    execute(admin, "a", SCHEMA);
    let point = |mount: &mut Mount, hosts: &str, name: &str| {
        hosts.clone_into(&mut mount.command_line[3]);
        let arguments = format!("-user admin:secret -database {name} MNT/{name}.db");
        with(mount, &arguments);
    };
    let mut mounts = ["default", "a"].map(|name| (name, Mount::prepare(&[], &[], &[])));
    for (name, mount) in &mut mounts {
        point(mount, &hosts[2], name);
        increment(mount, &[name]);
    }
    wait_archived(archive, "1");
    let staging = copy_of(archive);
    let copy = staging.address(0);
    let refuse_all = |mounts: &mut [(&str, Mount)], hosts: &str| {
        for (name, mount) in mounts {
            point(mount, hosts, name);
            assert_refused(mount, "has another copy");
        }
    };
    // The only node that the paths were given is down, but its cluster runs.
    production.cluster.stop(2);
    refuse_all(&mut mounts, copy);
    (0..2).for_each(|node| production.cluster.kill(node));
    refuse_all(&mut mounts, &format!("{},{copy}", hosts[2]));
    // As after a restore, the address has a cluster with another ID.
    let mut successor = ProcessCluster::prepare(1, &Formation::Join, &[]);
    set_flag(&mut successor, 0, "-http-addr", Some(&hosts[1]));
    successor.start_node(0);
    wait("the successor", || {
        let status = process::run(&["status", "-host", &hosts[1]]);
        status.status.success()
    });
    refuse_all(&mut mounts, copy);
    drop(successor);
    for (name, mount) in &mut mounts {
        increment(mount, &[name]);
        assert_eq!(query(copy, name, COUNTER), json!([[2]]));
    }
    drop(staging);
    (0..3).for_each(|node| production.cluster.start_node(node));
    production.cluster.wait_all_ready();
    refuse_all(&mut mounts, &hosts[0]);
    for (name, _) in mounts {
        assert_eq!(query(admin, name, COUNTER), json!([[1]]));
    }
}
