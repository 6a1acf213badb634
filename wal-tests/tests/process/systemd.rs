//! systemd integration: `sd_notify` messages and the packaged unit file.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::scratch;
use wal_tests::third_party::Setup;

fn published(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/packaging/debian");
    std::fs::read_to_string(folder.join(name)).unwrap()
}

/// Receives the next `sd_notify` message.
fn next_notification(socket: &UnixDatagram) -> String {
    let mut message = [0; 256];
    let length = socket.recv(&mut message).unwrap();
    String::from_utf8(message[..length].to_vec()).unwrap()
}

#[test]
fn node_notifies_systemd_of_ready_and_stopping() {
    let dir = scratch::on_disk();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    // The node reports readiness even while it waits for peers.
    let flags = ["-join", "127.0.0.1:1,127.0.0.1:2", "-bootstrap-expect", "3"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Discovery, &flags);
    cluster.set_variable("NOTIFY_SOCKET", path.to_str().unwrap());
    cluster.start_node(0);
    assert_eq!(next_notification(&socket).trim_end(), "READY=1");
    let response = cluster
        .client()
        .get(cluster.address(0), "/readyz?noleader")
        .unwrap();
    assert_eq!(response.status, 200, "{}", response.body);
    assert!(cluster.stop(0).success());
    assert_eq!(next_notification(&socket).trim_end(), "STOPPING=1");
}

#[test]
fn unit_files_pass_systemd_analyze() {
    let setup = Setup::new("systemd");
    if !setup.has(&[&["systemd-analyze", "--version"]]) {
        return;
    }
    verify_unit(&setup, "wallaby.service");
    verify_unit(&setup, "wallaby-mount@.service");
}

fn verify_unit(setup: &Setup, name: &str) {
    let unit = published(name);
    let binary = process::binary().to_str().unwrap();
    let here = unit.replace("/usr/bin/wallaby", binary);
    assert_ne!(unit, here);
    // Drop `Documentation=`, because the man pages are installed only by the package.
    let here = here
        .lines()
        .filter(|line| !line.starts_with("Documentation="));
    let file = setup.path(name);
    std::fs::write(&file, here.collect::<Vec<_>>().join("\n")).unwrap();
    let mut verify = Command::new("systemd-analyze");
    verify.arg("verify").arg(&file);
    let output = setup.run(verify);
    let findings: Vec<&str> = output
        .lines()
        .filter(|line| line.contains("wallaby"))
        .collect();
    assert_eq!(findings, [""; 0]);
}

/// The command of the unit must accept the packaged configuration.
#[test]
fn unit_file_and_configuration_form_valid_command() {
    let dir = scratch::in_memory();
    let path = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path("wallaby.toml"), published("wallaby.toml")).unwrap();
    let unit = published("wallaby.service");
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="));
    let start = (start.unwrap().replace("$WALLABY_FLAGS", "--check-config"))
        .replace("/etc/wallaby/", &path(""))
        .replace("/var/lib/", &path(""));
    let words: Vec<&str> = start.split_whitespace().skip(1).collect();
    let output = process::run(&words);
    assert!(output.status.success(), "{words:?}: {output:?}");
}
