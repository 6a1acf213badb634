//! Users, TLS, and the local privileges that a mount needs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;
use wal_tests::certificates::{CertificateAuthority, CertificatePair, Files};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::{Mount, wait};
use wal_tests::scratch;
use wal_tests::third_party::{are_installed, command};

use super::fixture::{
    COUNTER, Fixture, INCREMENT, SCHEMA, assert_contains, can_run, is_root, shell, wait_for,
};

#[test]
fn reading_and_writing_need_permissions() {
    let dir = scratch::on_disk();
    let file = dir.path().join("users.json");
    let users = json!([
        {"username": "writer", "password": "secret", "perms": ["backup", "mount"]},
        {"username": "reader", "password": "secret", "perms": ["backup"]},
        {"username": "*", "perms": ["ready", "status", "query", "execute"]},
    ]);
    fs::write(&file, users.to_string()).unwrap();
    let Some(mut fixture) = Fixture::start(1, &["-auth", file.to_str().unwrap()]) else {
        return;
    };
    let hosts = fixture.cluster.addresses();
    for flags in [&[][..], &["-user", "writer:wrong"]] {
        let mut mount = Mount::prepare(&hosts, flags, &[]);
        mount.spawn();
        assert_eq!(mount.wait_end().code(), Some(1));
        assert!(!mount.is_mounted());
    }
    let writer = Mount::start(&hosts, &["-user", "writer:secret"]);
    let reader = Mount::start(&hosts, &["-user", "reader:secret"]);
    let mut program = shell(&reader);
    program.run("PRAGMA busy_timeout = 0");
    assert_contains(&program.run(INCREMENT), "error");
    reader.wait_log("permission");
    assert_eq!(shell(&writer).run(INCREMENT), "");
    wait_for(&mut program, COUNTER, "1");
    assert_eq!(fixture.counter(), 1);
}

#[test]
fn password_is_hidden_from_the_command_and_changes_while_it_runs() {
    let dir = scratch::on_disk();
    let [users, user_file] = ["users.json", "user"].map(|name| dir.path().join(name));
    let set_password = |password: &str| {
        let list = json!([
            {"username": "app", "password": password, "perms": ["backup", "mount"]},
            {"username": "*", "perms": ["ready", "status", "query", "execute"]},
        ]);
        fs::write(&users, list.to_string()).unwrap();
    };
    set_password("first-secret");
    let Some(mut fixture) = Fixture::start(1, &["-auth", users.to_str().unwrap()]) else {
        return;
    };
    let snoop = r#"id=$$; for level in command keeper mount; do
        cat /proc/$id/environ /proc/$id/cmdline; id=$(cut -d' ' -f4 /proc/$id/stat); done
        echo "searched" "all"; exec sleep 600"#;
    let flags = [
        "-user",
        "app:first-secret",
        "-user-file",
        user_file.to_str().unwrap(),
    ];
    let mut mount = Mount::prepare(&fixture.cluster.addresses(), &flags, &["sh", "-c", snoop]);
    let prefix = [
        "env",
        "WALLABY_USER=app:first-secret",
        "WALLABY_HOST=http://app:first-secret@a",
    ];
    mount.command_line.splice(..0, prefix.map(str::to_owned));
    mount.spawn();
    mount.wait_log("searched all");
    assert_contains(&mount.log_text(), "-user-file");
    assert!(!mount.log_text().contains("first-secret"));

    fs::write(&user_file, "app:second\n").unwrap();
    mount.wait_log("read new credentials");
    fs::remove_file(&user_file).unwrap();
    set_password("second");
    mount.wait_log("lost the leader");
    assert_eq!(shell(&mount).run(INCREMENT), "");
    assert_eq!(fixture.counter(), 1);
    assert!(!mount.log_text().contains("stopping its command"));
}

#[test]
fn mount_verifies_certificates() {
    if !can_run() {
        return;
    }
    let [trusted, other] = ["one", "other"].map(|it| Files::new(&CertificateAuthority::new(it)));
    let mut cluster = ProcessCluster::prepare(2, &Formation::Expect, &trusted.flags());
    // The second node has a self-signed certificate, which the mounts name beside the CA.
    let pair = CertificatePair::self_signed(|_| ());
    other.put(&pair);
    let bundle = fs::read_to_string(&trusted.authority).unwrap() + &pair.certificate;
    fs::write(&trusted.authority, bundle).unwrap();
    for flag in other.flags().chunks(2) {
        crate::health::set_flag(&mut cluster, 1, flag[0], Some(flag[1]));
    }
    let spawn = |node: usize, files: &Files| {
        let host = format!("https://{}", cluster.address(node));
        let flags = ["-ca-cert", files.authority.to_str().unwrap()];
        let mut mount = Mount::prepare(&[host], &flags, &[]);
        mount.spawn();
        mount
    };
    // The mounts wait for the cluster, and one of them is redirected.
    let [mut a, mut b, untrusting] = [spawn(0, &trusted), spawn(1, &trusted), spawn(0, &other)];
    cluster.start_node(0);
    cluster.start_node(1);
    a.wait_ready();
    b.wait_ready();
    assert_eq!(shell(&a).run(&format!("{SCHEMA}; {INCREMENT}")), "");
    assert_eq!(shell(&b).run(&format!("BEGIN IMMEDIATE; {COUNTER}")), "1");
    untrusting.wait_log("certificate");
    assert!(!untrusting.is_mounted());
}

/// Starts a mount through a script in a private mount namespace. `$0` is the mount's directory.
fn spawn_privately(fixture: &Fixture, script: &str) -> Mount {
    let mut mount = Mount::prepare(&fixture.cluster.addresses(), &[], &[]);
    let dir = mount.dir().to_str().unwrap();
    let prefix = ["unshare", "--mount", "sh", "-ec", script, dir].map(str::to_owned);
    mount.command_line.splice(0..0, prefix);
    mount.spawn();
    mount
}

const AS_NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

/// Increments the counter as an ordinary user in the mount's namespace.
fn nobody_can_write(mount: &Mount) -> bool {
    let mut shell = command(&[
        "nsenter",
        "--mount",
        "--target",
        &mount.process_id().to_string(),
    ]);
    shell.args(AS_NOBODY.split(' ')).arg("sqlite3");
    shell.arg(format!("file:{}?mode=rw", mount.database().display()));
    let output = shell.args([".timeout 60000", INCREMENT]).output();
    output.unwrap().status.success()
}

#[test]
fn ordinary_user_mounts_through_fusermount() {
    if !is_root() || !are_installed(&["fusermount3"]) {
        return;
    }
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    // Without udev only root can open the device, and the checkout may be private too.
    let script = format!(
        r#"cd "$0"; chown 65534 .; mkdir own; mount -t tmpfs none own
        mknod -m 666 own/fuse c 10 229; mount --bind own/fuse /dev/fuse
        touch own/wallaby; mount --bind "$1" own/wallaby; shift
        exec {AS_NOBODY} own/wallaby "$@""#
    );
    let mut mount = spawn_privately(&fixture, &script);
    wait("a commit", || mount.has_ended() || nobody_can_write(&mount));
    assert_eq!(fixture.counter(), 1);
    assert!(mount.stop().success());
}

#[test]
fn other_users_need_allow_other_and_the_mode() {
    let Some(mut fixture) = is_root().then(|| Fixture::start(1, &[])).flatten() else {
        return;
    };
    let allow = &["-allow-other"][..];
    for (flags, mode, can_write) in [
        (&[][..], 0o777, false),
        (allow, 0o755, false),
        (allow, 0o777, true),
    ] {
        let mut mount = Mount::prepare_directory(&fixture.cluster.addresses(), flags);
        fs::create_dir(mount.point()).unwrap();
        fs::set_permissions(mount.point(), Permissions::from_mode(mode)).unwrap();
        mount.spawn();
        mount.wait_ready();
        assert_eq!(nobody_can_write(&mount), can_write, "{flags:?} {mode:o}");
    }
    assert_eq!(fixture.counter(), 1);
}

#[test]
fn missing_device_is_explained() {
    let Some(fixture) = is_root().then(|| Fixture::start(1, &[])).flatten() else {
        return;
    };
    let script = r#"mount -t tmpfs none /dev; mknod /dev/null c 1 3; exec "$@""#;
    let mut mount = spawn_privately(&fixture, script);
    assert_eq!(mount.wait_end().code(), Some(1));
    assert_contains(&mount.log_text(), "--device /dev/fuse");
}
