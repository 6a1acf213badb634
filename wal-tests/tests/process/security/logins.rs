//! Wrong passwords against a real node and real hashes. `cluster::logins` tests the scheduling.

use std::io::Write as _;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::usage::Usage;

use crate::security::raw::{basic, connect, send};
use crate::security::users::{UsersFile, harness_user, hashed};

#[test]
fn abandoned_logins_use_bounded_memory() {
    let hash = hashed("secret");
    let user = |n| json!({"username": format!("user{n}"), "password": hash, "perms": ["query"]});
    let users: Value = (0..=100).map(user).chain([harness_user()]).collect();
    let file = UsersFile::new(&users);
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", file.text()]);
    let (address, line) = (cluster.address(0), "GET /db/query?q=SELECT+1");
    let peak_bytes = || Usage::of(cluster.process_id(0)).peak_bytes;
    let before = peak_bytes();
    for attempt in 0..300 {
        let header = basic(&format!("user{}", attempt % 100), &format!("{attempt}"));
        let request = format!("{line} HTTP/1.1\r\nHost: {address}\r\n{header}\r\n\r\n");
        let mut stream = connect(address);
        stream.write_all(request.as_bytes()).unwrap();
        std::thread::sleep(Duration::from_millis(4));
    }
    for name in ["user0", "user100"] {
        assert_eq!(send(address, line, &[&basic(name, "secret")]).status, 200);
    }
    // Two hashes need 38 MiB. The allocator may not reuse their memory at once.
    let grown_mib = (peak_bytes() - before) >> 20;
    println!("the peak grew by {grown_mib} MiB");
    assert!(grown_mib < 100, "the peak grew by {grown_mib} MiB");
    cluster.assert_healthy_logs();
}
