//! Change data capture, backups, loads and limits beside mounts.

use wal_tests::mount::wait;
use wal_tests::{process, scratch};

use super::fixture::{
    COUNTER, FILL, Fixture, INCREMENT, assert_contains, assert_rejected, shell, shell_at, wait_for,
};

#[test]
fn capture_and_writing_mounts_exclude_each_other() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mut mount = fixture.mount();
    let mut program = shell(&mount);
    assert_eq!(fixture.post("/db/changes/enable", b"").status, 200);
    assert_rejected(&mount, &mut program, INCREMENT, "change data capture");
    fixture.write(INCREMENT);
    wait_for(&mut program, COUNTER, "1");

    assert_eq!(fixture.post("/db/changes/disable", b"").status, 200);
    assert_eq!(program.run(INCREMENT), "");
    let response = fixture.post("/db/changes/enable", b"");
    assert_ne!(response.status, 200);
    assert_contains(&response.body, "mount");
    fixture.assert_state(2, &[&mount]);
    mount.stop();
    wait("capture", || {
        fixture.post("/db/changes/enable", b"").status == 200
    });
}

#[test]
fn backup_load_and_archive_work_beside_mounts() {
    let dir = scratch::on_disk();
    let archive = format!("file://{}/archive", dir.path().display());
    let Some(mut fixture) = Fixture::start(1, &["-archive", &archive]) else {
        return;
    };
    let mount = fixture.mount();
    let mut program = shell(&mount);
    assert_eq!(program.run(&format!("{FILL}; {INCREMENT}")), "");
    let (client, address) = (fixture.cluster.client(), fixture.cluster.address(0));
    let backup = client.download(address, "/db/backup").unwrap().bytes;
    let migrate = "DROP TABLE big; CREATE TABLE later(x); UPDATE counter SET n = 9";
    assert_eq!(program.run(migrate), "");
    fixture.write("INSERT INTO later VALUES(1)");

    assert_eq!(fixture.post("/db/load", &backup).status, 200);
    wait_for(&mut program, COUNTER, "1");
    assert_eq!(
        program.run(&format!("{INCREMENT}; SELECT count(*) FROM big")),
        "500"
    );
    fixture.assert_state(2, &[&mount]);

    let restored = dir.path().join("restored.db");
    wait("the archive to have the last commit", || {
        drop(std::fs::remove_file(&restored));
        let output = process::run(&["restore", &archive, restored.to_str().unwrap()]);
        output.status.success() && shell_at(&restored).run(COUNTER) == "2"
    });
}

#[test]
fn oversized_transaction_is_rejected() {
    let flags = [
        "-max-transaction-bytes",
        "3000000",
        "-entry-bytes",
        "131072",
    ];
    let Some(mut fixture) = Fixture::start(1, &flags) else {
        return;
    };
    let mount = fixture.mount();
    let mut program = shell(&mount);
    let sql = format!("BEGIN; {INCREMENT}; {FILL}; {FILL}; COMMIT");
    assert_rejected(&mount, &mut program, &sql, "too large");
    assert_eq!(program.run(&format!("{FILL}; {INCREMENT}")), "");
    fixture.assert_state(1, &[&mount]);
}

#[test]
fn node_restarts_after_a_program_breaks_the_schema() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let (client, address) = (fixture.cluster.client(), fixture.cluster.address(0));
    let backup = client.download(address, "/db/backup").unwrap().bytes;
    let sql = "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE nonsense'";
    // The leader may accept or reject these pages.
    drop(mount.connect().execute_batch(sql));
    fixture.cluster.kill(0);
    fixture.cluster.start_node(0);
    fixture.cluster.wait_leader();
    wait("a load", || fixture.post("/db/load", &backup).status == 200);
    fixture.assert_state(0, &[&mount]);
}
