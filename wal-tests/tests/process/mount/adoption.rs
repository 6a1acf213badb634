//! The first start on an application's own file.

use std::fs;

use serde_json::json;
use wal_tests::databases::{create, query};
use wal_tests::mount::Mount;
use wal_tests::process::{Signal, run};

use super::fixture::{COUNTER, FILL, Fixture, INCREMENT, SCHEMA, assert_contains, shell, shell_at};

fn prepare(fixture: &Fixture, databases: &str) -> Mount {
    let mount = Mount::prepare(&fixture.cluster.addresses(), &["-database", databases], &[]);
    fs::create_dir(mount.point()).unwrap();
    mount
}

#[track_caller]
pub(super) fn assert_refused(mount: &mut Mount, message: &str) {
    let files = |mount: &Mount| mount.run_script("cksum mnt/* || true").unwrap();
    let before = files(mount);
    fs::write(mount.log_file(), "").unwrap();
    mount.spawn();
    assert_eq!(mount.wait_end().code(), Some(1));
    assert_contains(&mount.log_text(), message);
    assert_eq!(files(mount), before);
}

#[test]
fn files_of_crashed_programs_are_adopted_with_exactly_their_commits() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let address = fixture.cluster.address(0);
    let modes = ["wal", "delete", "persist"];
    let mut mount = prepare(&fixture, &modes.join(","));
    for mode in modes {
        create(address, mode);
        let mut program = shell_at(&mount.file(mode));
        program.run(&format!(
            "PRAGMA page_size = 1024; PRAGMA journal_mode = {mode}"
        ));
        program.run(&format!("PRAGMA user_version = 7; {SCHEMA}; {INCREMENT}"));
        if mode != "persist" {
            assert_eq!(program.run(&format!("BEGIN; {INCREMENT}; {FILL}")), "");
        }
        assert_refused(&mut mount, "a program is using");
        program.signal(Signal::KILL);
    }
    for counter in [2, 3] {
        mount.spawn();
        mount.wait_ready();
        for mode in modes {
            let sql = format!("{INCREMENT}; PRAGMA user_version");
            assert_eq!(shell_at(&mount.file(mode)).run(&sql), "7");
            assert_eq!(query(address, mode, COUNTER), json!([[counter]]));
            let kept = mount.file(mode).with_extension("db.before-wallaby");
            assert_eq!(shell_at(&kept).run(COUNTER), "1");
        }
        assert!(
            mount
                .run_script("rm mnt/wal.db-wal || mv mnt/wal.db x")
                .is_err()
        );
        assert!(mount.stop().success());
        let unmounted = mount.run_script("sqlite3 mnt/wal.db 'CREATE TABLE local(x)'");
        assert_contains(&unmounted.unwrap_err(), "not a database");
    }
}

#[test]
fn conflict_in_one_database_changes_none() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let address = fixture.cluster.address(0).to_owned();
    create(&address, "a");
    let mut mount = prepare(&fixture, "default,a");
    for name in ["a", "default"] {
        let mut program = shell_at(&mount.file(name));
        program.run("PRAGMA journal_mode = WAL; CREATE TABLE local(x)");
        program.signal(Signal::KILL);
    }
    assert_refused(&mut mount, "wallaby import --replace");
    let tables = || query(&address, "a", "SELECT count(*) FROM sqlite_schema");
    assert_eq!(tables(), json!([[0]]));
    mount.run_script("mv mnt/default.db .").unwrap();
    assert_refused(
        &mut mount,
        "default.db-wal belongs to a database that was moved",
    );
    mount
        .run_script("mv mnt/default.db-wal .; echo settings > mnt/default.db")
        .unwrap();
    assert_refused(&mut mount, "not a SQLite database");

    // A database without tables is no conflict.
    mount
        .run_script("rm mnt/default.db; sqlite3 mnt/default.db VACUUM")
        .unwrap();
    mount.spawn();
    mount.wait_ready();
    assert_eq!(tables(), json!([[1]]));
    assert_eq!(shell(&mount).run(INCREMENT), "");
    fixture.assert_state(1, &[&mount]);
}

#[test]
fn failed_load_leaves_the_file_in_place() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let host = fixture.cluster.address(0);
    let created = run(&["database", "create", "a", "-size-limit=1MiB", "-host", host]);
    assert!(created.status.success(), "{created:?}");
    let mut mount = prepare(&fixture, "a");
    assert_eq!(shell(&mount).run(&format!("{SCHEMA}; {FILL}")), "");
    assert_refused(&mut mount, "cannot adopt");
}

#[test]
fn file_that_exceeds_the_cache_is_not_adopted() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    create(fixture.cluster.address(0), "acme");
    let mut mount = prepare(&fixture, "acme");
    let Some(_disk) = crate::disk_full::Disk::mount(&mount.cache(), 12 << 20) else {
        return;
    };
    rusqlite::Connection::open(mount.database())
        .unwrap()
        .execute_batch("CREATE TABLE t AS SELECT zeroblob(13000000)")
        .unwrap();
    assert_refused(&mut mount, "choose another --cache");
}

#[test]
fn adoption_that_was_killed_after_its_load_resumes() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let host = fixture.cluster.address(0);
    create(host, "a");
    let mut mount = prepare(&fixture, "a");
    let edit = |mount: &Mount, sql: &str| {
        mount
            .run_script(&format!("sqlite3 mnt/a.db '{sql}'"))
            .unwrap();
    };
    edit(&mount, &format!("PRAGMA page_size = 1024; {SCHEMA}"));
    // These two steps leave what a kill between the load and the renaming does.
    let file = mount.database().display().to_string();
    fs::write(format!("{file}.wallaby-placeholder"), "This").unwrap();
    let loaded = run(&["import", "-host", host, "-database", "a", &file]);
    assert!(loaded.status.success(), "{loaded:?}");
    edit(&mount, INCREMENT);
    assert_refused(&mut mount, "have data");
    edit(&mount, "UPDATE counter SET n = 0");
    mount.spawn();
    mount.wait_ready();
    assert_eq!(shell(&mount).run(INCREMENT), "");
    assert_eq!(query(host, "a", COUNTER), json!([[1]]));
    let kept = mount.database().with_extension("db.before-wallaby");
    assert_eq!(shell_at(&kept).run(COUNTER), "0");
}
