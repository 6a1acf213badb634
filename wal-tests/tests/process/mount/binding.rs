//! A path stays with its database, and missing data never looks like a first start.

use std::fs;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{create, delete, execute, query};
use wal_tests::mount::{Mount, wait};
use wal_tests::{process, scratch};

use super::adoption::assert_refused;
use super::fixture::{COUNTER, Fixture, INCREMENT, SCHEMA, shell, shell_at};
use crate::health::set_flag;

const OTHER: &str = "belongs to a database";
const EMPTY: &str = "pass --create";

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
    for (name, path) in [("a", "MNT/a.db"), ("b", "MNT")] {
        let mount = &mut Mount::prepare(&fixture.cluster.addresses(), &[], &[]);
        let own = format!("-database {name} {path}");
        create(address, name);
        execute(address, name, SCHEMA);
        increment(with(mount, &own), &[name]);
        let advice = format!("Mount it with --database {name},");
        assert_refused(with(mount, &format!("{path} -- true")), &advice);
        delete(address, name);
        create(address, name);
        assert_refused(with(mount, &format!("-create {own} -- true")), OTHER);
        execute(address, name, SCHEMA);
        refuse_and_rebind(with(mount, &own), OTHER);
        increment(mount, &[name]);
        assert_eq!(query(address, name, COUNTER), json!([[1]]));
        refuse_and_rebind(with(mount, &format!("{path} -- true")), OTHER);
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
    assert_refused(with(mount, "-database a,default MNT -- true"), EMPTY);
    assert_refused(with(mount, "-database a MNT/a.db -- true"), EMPTY);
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
    assert_runs(with(mount, "-create -database a MNT/a.db -- true"));

    mount.run_script("rm mnt/a.db.wallaby").unwrap();
    assert_refused(with(mount, "MNT/a.db"), OTHER);
    // Without the copy of the record too, the placeholder only says that there was data.
    mount.run_script("sed -i 1q mnt/a.db").unwrap();
    assert_refused(with(mount, "-database a MNT/a.db"), EMPTY);
    execute(address, "a", SCHEMA);
    increment(mount, &["a"]);
    assert_refused(with(mount, "MNT/a.db"), OTHER);
    assert_eq!(query(address, "a", COUNTER), json!([[1]]));
    mount
        .run_script("rm mnt/a.db.wallaby; sed -i 1q mnt/a.db")
        .unwrap();
    assert_runs(with(mount, "MNT/a.db -- true"));
}

#[test]
fn new_path_starts_its_command_only_on_the_database_of_that_application() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    create(&hosts[0], "a");
    let [first, standby] = &mut [(); 2].map(|()| Mount::prepare(&hosts, &[], &[]));
    let command = "MNT/a.db -- sqlite3 MNT/a.db UPDATE\tcounter\tSET\tn=n+1";
    first
        .run_script(&format!("mkdir mnt; sqlite3 mnt/a.db '{SCHEMA}'"))
        .unwrap();
    assert_runs(with(first, &format!("-database a {command}")));
    for wrong in [
        command,
        &format!("-database default {command}"),
        "MNT -- true",
    ] {
        assert_refused(with(standby, wrong), "another application's");
    }
    assert_runs(with(standby, &format!("-database a {command}")));
    assert_eq!(query(&hosts[0], "a", COUNTER), json!([[2]]));
    assert_eq!(fixture.counter(), 0);
}

#[test]
fn standby_with_another_file_name_is_rejected() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let prepare = |()| Mount::prepare(&fixture.cluster.addresses(), &[], &["sleep", "600"]);
    let [holder, other] = &mut [(); 2].map(prepare);
    holder.spawn();
    holder.wait_log("started the command");
    // The remedy must not displace an application that runs.
    refuse_and_rebind(with(other, "MNT/other.db -- true"), "another file name");
    assert_eq!(shell(holder).run(INCREMENT), "");
    holder.stop();
    refuse_and_rebind(other, "another file name");
    assert_runs(other);
    assert_refused(holder, "another file name");
    assert_eq!(fixture.counter(), 1);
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
    // After a rebind the database is still claimed, so a new path needs no --create.
    let [renamed, standby] = &mut [(); 2].map(|()| Mount::prepare(&hosts, &[], &[]));
    refuse_and_rebind(with(renamed, "MNT/other.db -- true"), "another file name");
    cluster.wait_problem(0, "mount_lease", &["since the restore"]);
    assert_runs(with(standby, "MNT/other.db -- true"));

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
    let restore = |flags: &[&str], archive: &str| {
        let cluster = ProcessCluster::start(1, &Formation::Join, flags);
        let restored = process::run(&["restore", "-host", cluster.address(0), archive]);
        assert!(restored.status.success(), "{restored:?}");
        cluster
    };
    let point = |mount: &mut Mount, cluster: &ProcessCluster| {
        cluster.address(0).clone_into(&mut mount.command_line[3]);
        with(
            mount,
            "MNT/a.db -- sqlite3 MNT/a.db UPDATE\tcounter\tSET\tn=n+1",
        );
    };
    let run = |mount: &mut Mount, cluster: &ProcessCluster| {
        point(mount, cluster);
        assert_runs(mount);
    };
    let [holder, standby, older, newer] = &mut [(); 4].map(|()| Mount::prepare(&[], &[], &[]));
    point(holder, &original.cluster);
    holder.command_line.insert(6, "-create".to_owned());
    assert_runs(holder);
    wait_counter(first, "default", "1");
    drop(original);
    run(older, &restore(&[], first));
    // The first attempt at a restore is abandoned.
    run(holder, &restore(&[], first));
    let production = restore(&["-archive", second], first);
    run(holder, &production);
    run(standby, &production);
    wait_counter(second, "default", "3");
    run(newer, &restore(&[], second));
    for staging in [older, newer] {
        point(staging, &production);
        assert_refused(staging, "has another copy");
    }
    run(holder, &production);
    wait_counter(second, "default", "4");
    drop(production);
    let successor = restore(&["-archive", third], second);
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
    let staging = ProcessCluster::start(1, &Formation::Join, &["-auto-restore", archive]);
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
