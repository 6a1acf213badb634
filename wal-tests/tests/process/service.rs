//! A node as a service of systemd: what it tells it, and the unit that we publish.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::installed::Setup;
use wal_tests::process;
use wal_tests::scratch;

fn published(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/packaging/debian");
    std::fs::read_to_string(folder.join(name)).unwrap()
}

/// The next message to systemd.
fn told(socket: &UnixDatagram) -> String {
    let mut message = [0; 256];
    let length = socket.recv(&mut message).unwrap();
    String::from_utf8(message[..length].to_vec()).unwrap()
}

#[test]
fn systemd_is_told_when_a_node_serves_and_when_it_stops() {
    let dir = scratch::on_disk();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    // It waits for others, and serves all the same.
    let flags = ["-join", "127.0.0.1:1,127.0.0.1:2", "-bootstrap-expect", "3"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Found, &flags);
    cluster.set_variable("NOTIFY_SOCKET", path.to_str().unwrap());
    cluster.start_node(0);
    assert_eq!(told(&socket).trim_end(), "READY=1");
    let answer = cluster
        .client()
        .get(cluster.address(0), "/readyz?noleader")
        .unwrap();
    assert_eq!(answer.status, 200, "{}", answer.body);
    assert!(cluster.stop(0).success());
    assert_eq!(told(&socket).trim_end(), "STOPPING=1");
}

#[test]
fn systemd_finds_nothing_wrong_with_the_unit() {
    let setup = Setup::new("systemd");
    if !setup.has(&[&["systemd-analyze", "--version"]]) {
        return;
    }
    let unit = published("wallaby.service");
    let binary = process::binary().to_str().unwrap();
    let here = unit.replace("/usr/bin/wallaby", binary);
    assert_ne!(unit, here);
    // The pages are in the package, not here.
    let here = here
        .lines()
        .filter(|line| !line.starts_with("Documentation="));
    let file = setup.path("wallaby.service");
    std::fs::write(&file, here.collect::<Vec<_>>().join("\n")).unwrap();
    let mut verify = Command::new("systemd-analyze");
    verify.arg("verify").arg(&file);
    let said = setup.run(verify);
    let about_it: Vec<&str> = said
        .lines()
        .filter(|line| line.contains("wallaby.service"))
        .collect();
    assert_eq!(about_it, [""; 0]);
}

/// The flags that stand there as an example are understood where the unit has them.
#[test]
fn the_unit_and_its_settings_make_a_command_line() {
    let settings = published("default").replace("\n# ", "\n");
    let (_, example) = settings.split_once("WALLABY_FLAGS=\"").unwrap();
    let flags = example.split('"').next().unwrap().replace("\\\n", " ");
    let unit = published("wallaby.service");
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="));
    let start = start.unwrap().replace("$WALLABY_FLAGS", &flags);
    let mut words: Vec<&str> = start.split_whitespace().skip(1).collect();
    assert!(words.len() > 10, "{words:?}");
    let directory = words.len() - 1;
    words.insert(directory, "-version");
    let output = process::run(&words);
    assert!(output.status.success(), "{words:?}: {output:?}");
}
