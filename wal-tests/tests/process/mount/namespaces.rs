//! Bind mounts and containers: a write reaches the cluster, or fails and shows in the status.

use serde_json::Value;
use wal_tests::mount::{Mount, wait};
use wal_tests::process::Signal;
use wal_tests::sqlite_shell::SqliteShell;
use wal_tests::third_party::command;

use super::fixture::{COUNTER, Fixture, INCREMENT, assert_contains, is_root, shell};

fn fixture() -> Option<Fixture> {
    is_root().then(|| Fixture::start(1, &[]))?
}

#[test]
fn program_that_sees_only_some_files_cannot_commit() {
    let Some(mut fixture) = fixture() else { return };
    for (mount, ends, cause) in [
        (fixture.mount(), "db", "without its -wal file"),
        (fixture.mount_directory(), "db", "without its -wal file"),
        (fixture.mount(), "db db-shm", "without its -wal file"),
        (fixture.mount(), "db db-wal", "without the write lock"),
    ] {
        let bind = format!(
            "for end in {ends}; do touch x.$end; mount --bind mnt/default.$end x.$end; done"
        );
        mount.run_script(&bind).unwrap();
        let written = mount.run_script(&format!("sqlite3 x.db '{INCREMENT}'"));
        assert_contains(&written.unwrap_err(), "disk I/O error");
        let name = mount.point().display().to_string();
        fixture
            .cluster
            .wait_problem(0, "mount_commit", &[&name, cause]);
        assert_eq!(shell(&mount).run(INCREMENT), "");
    }
    assert_eq!(fixture.counter(), 4);
}

#[test]
fn file_that_is_taken_away_ends_the_mount_and_its_command() {
    let Some(mut fixture) = fixture() else { return };
    for script in [
        "umount --lazy mnt/default.db-wal",
        "unshare --mount sh -c 'umount mnt/default.db-shm; rm mnt/default.db-shm'",
        "unshare --mount sh -c 'umount mnt/default.db; mv mnt/default.db mnt/corrupt'",
        "mv mnt old; mkdir mnt",
    ] {
        let mut mount = Mount::prepare(&fixture.cluster.addresses(), &[], &["sleep", "600"]);
        mount.spawn();
        mount.wait_log("started the command");
        mount.run_script(script).unwrap();
        assert_eq!(mount.wait_end().code(), Some(1), "{script}");
        assert_contains(&mount.log_text(), "killed the command");
        let name = mount.point().display().to_string();
        fixture
            .cluster
            .wait_problem(0, "mount_lease", &[&name, "was unmounted"]);
    }
}

#[test]
fn command_that_rejects_an_empty_database_fails_the_status() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    wal_tests::databases::create(fixture.cluster.address(0), "new");
    let script = r#"sqlite3 "$0" .tables; mv "$0" "$0.corrupt"; exec sleep 600"#;
    let flags = ["-database", "new"];
    let mut mount = Mount::prepare(&fixture.cluster.addresses(), &flags, &["sh", "-c", script]);
    mount
        .command_line
        .push(mount.database().display().to_string());
    mount.spawn();
    mount.wait_log("busy");
    fixture
        .cluster
        .wait_problem(0, "mount_lease", &["has created no table"]);
}

/// The words that run a program as a service would: in new namespaces, with the volume `./data`.
fn container(mount: &Mount, service: &Value) -> Vec<String> {
    let mut volumes = service["volumes"].as_array().unwrap().iter();
    let mode = volumes
        .find_map(|it| it.as_str()?.strip_prefix("./data:/data:"))
        .unwrap();
    let script = format!(
        r#"cd "$0"; mount --make-private .; mount --make-rprivate /proc; mount -t proc none /proc
        mount --rbind mnt data; mount --make-{mode} data; exec "$@""#
    );
    let unshare = "unshare --mount --propagation=unchanged --pid --kill-child sh -ec".split(' ');
    unshare
        .chain([&*script, mount.dir().to_str().unwrap()])
        .map(str::to_owned)
        .collect()
}

#[test]
fn compose_volumes_follow_the_mount_through_a_crash() {
    let Some(mut fixture) = fixture() else { return };
    let file = include_str!("../../../../tools/packaging/container/compose.mount.yml");
    let services = &yaml_serde::from_str::<Value>(file).unwrap()["services"];
    let mut mount = Mount::prepare(&[], &[], &[]);
    let host = r#"mkdir mnt data; mount --bind . "$PWD"; cd "$PWD"
        mount --bind mnt mnt; mount --make-shared mnt"#;
    mount.run_script(host).unwrap();

    let words = container(&mount, &services["worker"]);
    let mut worker = command(&Vec::from_iter(words.iter().map(String::as_str)));
    worker.arg("sqlite3");
    let mut worker = SqliteShell::start(worker).unwrap();
    assert_eq!(worker.run("SELECT 'started'"), "started");

    let entrypoint = services["app"]["entrypoint"].as_str().unwrap();
    let entrypoint = entrypoint.replace(" /", " ").replace(":8001", ":0") + " sleep 600";
    let hosts = format!("WALLABY_HOST={}", fixture.cluster.address(0));
    let rebind = format!(
        "{hosts} '{}' mount --rebind mnt/app.db",
        mount.command_line[0]
    );
    mount.run_script(&rebind).unwrap();
    let program = ["env".to_owned(), hosts, mount.command_line[0].clone()];
    mount.command_line = container(&mount, &services["app"]);
    mount.command_line.extend(program);
    mount
        .command_line
        .extend(entrypoint.split(' ').skip(1).map(str::to_owned));
    for starts in 1..=2 {
        mount.spawn();
        wait("the command", || {
            mount.log_text().matches("started the command").count() == starts
        });
        let sql = format!(".open data/app.db\n.timeout 60000\n{INCREMENT}; {COUNTER}");
        assert_eq!(worker.run(&sql), starts.to_string());
        // The host is outside the mount's PID namespace, like the worker.
        let single =
            "touch x.db; unshare --mount sh -c 'mount --bind mnt/app.db x.db; sqlite3 x.db VACUUM'";
        assert_contains(&mount.run_script(single).unwrap_err(), "disk I/O error");
        mount.signal(Signal::KILL);
        mount.wait_end();
        wait("the container to end", || {
            !wal_tests::mount::is_served(&mount.file("app"))
        });
    }
    assert_eq!(fixture.counter(), 2);
}
