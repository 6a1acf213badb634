//! The local copy: restarts, corruption, and catching up by difference.

use std::fs;

use wal_tests::corruption::flip;
use wal_tests::mount::{Mount, wait};
use wal_tests::process::Signal;
use wal_tests::seed::{Random, seed};

use super::fixture::{
    COUNTER, FILL, Fixture, INCREMENT, assert_contains, shell, shell_at, wait_for,
};

/// The number of pages received in each comparison with the leader.
fn received_pages(mount: &Mount) -> Vec<u64> {
    let log = mount.log_text();
    let words = log.split_whitespace();
    let counts = words.filter_map(|word| word.strip_prefix("received_pages="));
    counts.map(|count| count.parse().unwrap()).collect()
}

fn corrupt(mount: &Mount) {
    let file = mount.cache().join("default.pages");
    flip(&mut Random::new(seed()), &file, 1 << 20, 3 << 19);
}

#[test]
fn restart_fetches_only_changed_and_corrupt_pages() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    let mut mount = fixture.mount();
    assert!(received_pages(&mount)[0] >= 500);
    for (n, signal) in [(1, Signal::TERM), (2, Signal::INT)] {
        mount.signal(signal);
        assert!(mount.wait_end().success());
        assert!(!mount.is_mounted());
        corrupt(&mount);
        fixture.write(INCREMENT);
        mount.spawn();
        mount.wait_ready();
        assert_eq!(shell(&mount).run(COUNTER), n.to_string());
        assert!((2..10).contains(received_pages(&mount).last().unwrap()));
        fixture.assert_state(n, &[&mount]);
    }
    mount.kill();
    fs::write(mount.cache().join("default.pages"), "not a database").unwrap();
    mount.spawn();
    mount.wait_ready();
    fixture.assert_state(2, &[&mount]);
}

#[test]
fn corrupt_page_is_never_served() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    let snapshot = fixture.cluster.assert_identical();
    let mount = fixture.mount();
    corrupt(&mount);
    // SQLite would not notice most flipped bits, so compare the bytes.
    if let Ok(bytes) = fs::read(mount.database()) {
        assert!(bytes == snapshot.bytes, "the corrupt page was served");
    }
    mount.assert_identical(&snapshot);
    assert_eq!(shell(&mount).run(INCREMENT), "");
    fixture.assert_state(1, &[&mount]);
}

#[test]
fn mount_behind_the_log_catches_up_under_a_reader() {
    let flags = ["-log-tail", "0", "-log-segment", "1048576"];
    let Some((mut fixture, relay)) = Fixture::behind_relay(&flags) else {
        return;
    };
    fixture.write(&[FILL; 3].join(";"));
    let mount = relay.mount();
    let (mut reader, mut program) = (shell(&mount), shell(&mount));
    let digest = "SELECT sum(unicode(hex(substr(x, 1, 1)))) FROM big";
    let before = reader.run(&format!("BEGIN; {digest}"));
    relay.cut();
    let missed = fixture.write(INCREMENT);
    for _ in 0..4 {
        fixture.write("UPDATE big SET x = randomblob(3900) WHERE rowid <= 300");
    }
    fixture.post("/snapshot", b"");
    fixture.cluster.wait_purged_beyond(0, missed);
    relay.heal();
    wait_for(&mut program, COUNTER, "1");
    wait("a comparison", || received_pages(&mount).len() > 1);
    assert!((300..400).contains(received_pages(&mount).last().unwrap()));
    assert_eq!(reader.run(&format!("{digest}; COMMIT")), before);
    assert_eq!(reader.run(INCREMENT), "");
    fixture.assert_state(2, &[&mount]);
}

#[test]
fn restart_replaces_stale_mount_point() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mut mount = fixture.mount();
    let mut program = shell(&mount);
    assert_eq!(
        program.run(&format!("{INCREMENT}; BEGIN; {INCREMENT}; {FILL}")),
        ""
    );
    mount.signal(Signal::KILL);
    mount.wait_end();
    assert!(mount.is_mounted() && !mount.is_ready());
    mount.spawn();
    mount.wait_ready();
    program.send("COMMIT");
    assert_ne!(program.receive().as_deref(), Some(""));
    assert_eq!(shell(&mount).run(INCREMENT), "");
    fixture.assert_state(2, &[&mount]);
    // An open connection must not keep the mount from exiting.
    let _open = shell(&mount);
    assert!(mount.stop().success());
    assert!(!mount.is_mounted());
}

#[test]
fn mount_hides_leftovers_but_no_database() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mut mount = Mount::prepare_directory(&fixture.cluster.addresses(), &[]);
    fs::create_dir(mount.point()).unwrap();
    for name in ["default.db", "default.db-shm", "default.db-wal"] {
        fs::write(mount.point().join(name), "local").unwrap();
    }
    mount.spawn();
    assert_eq!(mount.wait_end().code(), Some(1));
    assert_contains(&mount.log_text(), "is not empty");
    fs::remove_file(mount.database()).unwrap();
    mount.spawn();
    mount.wait_ready();
    fixture.assert_state(0, &[&mount]);
}

#[test]
fn running_mount_rejects_another_cluster() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mut mount = fixture.mount();
    let mut program = shell(&mount);
    assert_eq!(program.run(INCREMENT), "");
    fixture.cluster.kill(0);
    fs::remove_dir_all(fixture.cluster.data_dir(0)).unwrap();
    let mut fixture = Fixture::of(fixture.cluster);
    program.run("PRAGMA busy_timeout = 0");
    assert_contains(&program.run(INCREMENT), "error");
    mount.wait_log("another cluster");
    assert_contains(&program.run(COUNTER), "database is locked");
    // A plain copy makes the mount move all commits to the main file.
    fs::read(mount.database()).unwrap();
    assert!(mount.stop().success());
    super::binding::refuse_and_rebind(&mut mount, "belongs to a database");
    mount.spawn();
    mount.wait_ready();
    fixture.assert_state(0, &[&mount]);
    // The cache was the last copy of the old cluster.
    let mut files = fs::read_dir(mount.cache())
        .unwrap()
        .map(|it| it.unwrap().path());
    let kept = files.find(|it| it.extension().is_some_and(|it| it == "db"));
    assert_eq!(shell_at(&kept.unwrap()).run(COUNTER), "1");
}
