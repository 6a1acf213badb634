//! SQLite's ways of using a file, and those that a mount rejects.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use wal_tests::third_party::command;

use super::fixture::{
    COUNTER, FILL, Fixture, INCREMENT, assert_contains, shell, shell_at, wait_for,
};

/// Runs a shell without a busy timeout, and returns both its outputs.
fn run_once(database: &str, sql: &str) -> String {
    let output = command(&["sqlite3", database, sql]).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn padded_commits_apply_once() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    // Without powersafe overwrite, SQLite repeats the commit frame up to a sector boundary.
    let uri = format!("file:{}?psow=0", mount.database().display());
    let mut program = shell_at(Path::new(&uri));
    program.run("PRAGMA synchronous = FULL");
    for _ in 0..10 {
        assert_eq!(program.run(&format!("{INCREMENT}; {INCREMENT}")), "");
        fixture.write(INCREMENT);
    }
    fixture.assert_state(30, &[&mount]);
}

/// Before 3.50.2, SQLite leaves the commit frame of such a transaction without a checksum.
#[test]
fn commit_after_rolled_back_spill_is_replicated() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let mut program = shell(&mount);
    let version = program.run("SELECT sqlite_version()");
    let parts = version.split('.').map(|part| part.parse::<u32>().unwrap());
    if parts.ge([3, 50, 2]) {
        println!("skipped: frames without a checksum need an sqlite3 older than 3.50.2");
    }
    let rewrite = "UPDATE big SET x = randomblob(3900) WHERE rowid > 400";
    let sql = format!("BEGIN; SAVEPOINT s; {FILL}; {rewrite}; ROLLBACK TO s; {INCREMENT}; COMMIT");
    assert_eq!(program.run(&sql), "");
    fixture.assert_state(1, &[&mount]);
    assert_eq!(program.run(INCREMENT), "");
    fixture.assert_state(2, &[&mount]);
}

#[test]
fn mapped_file_grows_and_shrinks() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let (a, b) = (fixture.mount_directory(), fixture.mount());
    let (mut writer, mut mapped) = (shell(&a), shell(&b));
    mapped.run("PRAGMA mmap_size = 1000000000");
    assert_eq!(writer.run("PRAGMA auto_vacuum = FULL; VACUUM"), "");
    let digest = "SELECT count(*), sum(unicode(hex(substr(x, 1, 1)))) FROM big";
    let rewrite = "UPDATE big SET x = randomblob(3900)";
    for sql in [FILL, rewrite, FILL, "DELETE FROM big"].repeat(2) {
        assert_eq!(writer.run(sql), "");
        let expected = writer.run(digest);
        wait_for(&mut mapped, digest, &expected);
        // Only the pages of the main file are mapped.
        mapped.run("PRAGMA wal_checkpoint");
        assert_eq!(mapped.run(digest), expected);
        assert_eq!(mapped.run("PRAGMA integrity_check"), "ok");
    }
    fixture.assert_state(0, &[&a, &b]);
}

#[test]
fn links_and_copies_have_all_commits() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let path = |name: &str| mount.dir().join(name).display().to_string();
    std::os::unix::fs::symlink(mount.database(), path("link")).unwrap();
    let mut program = shell_at(Path::new(&path("link")));
    assert_eq!(program.run("PRAGMA journal_mode = WAL"), "wal");
    assert_eq!(program.run("PRAGMA journal_size_limit = 0"), "0");
    assert_eq!(program.run(&format!("{FILL}; {INCREMENT}")), "");
    assert!(!Path::new(&path("link-wal")).exists());

    fs::copy(path("link"), path("copy")).unwrap();
    assert_eq!(
        program.run(&format!("VACUUM INTO '{}'", path("vacuumed"))),
        ""
    );
    assert_eq!(
        run_once(&path("link"), &format!(".backup {}", path("backup"))),
        ""
    );
    for name in ["link", "copy", "vacuumed", "backup"] {
        let (uri, sql) = (
            format!("file:{}?mode=ro", path(name)),
            "PRAGMA integrity_check",
        );
        assert_eq!(
            run_once(&uri, &format!("{COUNTER}; {sql}")),
            "1\nok\n",
            "{name}"
        );
    }
    assert_eq!(program.run(INCREMENT), "");
    assert_eq!(
        program.run(&format!(".restore {}\n{COUNTER}", path("backup"))),
        "1"
    );
    fixture.assert_state(1, &[&mount]);
}

#[test]
fn other_journal_and_locking_modes_are_rejected() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let database = mount.database().display().to_string();
    assert_eq!(shell(&mount).run(INCREMENT), "");
    let modes = ["DELETE", "TRUNCATE", "MEMORY", "OFF"].map(|it| format!("journal_mode = {it}"));
    for pragma in modes
        .iter()
        .map(String::as_str)
        .chain(["locking_mode = EXCLUSIVE"])
    {
        let output = run_once(&database, &format!("PRAGMA {pragma}; {INCREMENT}"));
        assert_contains(&output, "database is locked");
        mount.wait_log("journal_mode");
    }
    for option in ["vfs=unix-excl", "vfs=unix-dotfile", "nolock=1"] {
        let output = run_once(&format!("file:{database}?{option}"), INCREMENT);
        assert_contains(&output.to_lowercase(), "error");
    }
    assert_eq!(shell(&mount).run(INCREMENT), "");
    fixture.assert_state(2, &[&mount]);
}

/// The last connection of a process also asks for the exclusive lock, which is no mistake.
#[test]
fn closing_is_not_taken_for_another_journal_mode() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mut mount = fixture.mount();
    let database = mount.database();
    let read = || {
        let connection = rusqlite::Connection::open(&database).unwrap();
        let counter = connection.query_row(COUNTER, [], |row| row.get::<_, i64>(0));
        assert_eq!(counter.unwrap(), 0);
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| (0..300).for_each(|_| read()));
        }
    });
    // In SQLite 3.40, the other connections of a process begin to ask for it too.
    let mut program = shell(&mount);
    let second = format!("ATTACH '{}' AS second; DETACH second", database.display());
    assert_eq!(program.run(&format!("{INCREMENT}; {second}")), "");
    assert!(mount.stop().success());
    assert!(!mount.log_text().contains("journal_mode"));
    assert_eq!(fixture.counter(), 1);
}

#[test]
fn file_operations_are_rejected() {
    let Some(mut fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount_directory();
    assert_eq!(shell(&mount).run(INCREMENT), "");
    let [database, wal, shm, other] =
        ["default.db", "default.db-wal", "default.db-shm", "x"].map(|it| mount.point().join(it));
    let open = |path| File::options().write(true).open(path);
    let update = |path| File::options().read(true).write(true).open(path);
    let results: [io::Result<()>; 10] = [
        fs::remove_file(&database),
        fs::remove_file(&wal),
        fs::rename(&database, &other),
        fs::write(&other, ""),
        fs::create_dir(&other),
        open(&database).and_then(|file| file.set_len(0)),
        open(&database).and_then(|mut file| file.write_all(&[7; 4096])),
        update(&database).and_then(|mut file| file.write_all(&[7; 4096])),
        update(&shm).and_then(|mut file| file.write_all(&[7; 4096])),
        open(&wal).and_then(|mut file| file.write_all(&[7; 4096])),
    ];
    assert!(results.iter().all(Result::is_err), "{results:?}");
    mount.wait_log("file operation rejected");
    let entries = fs::read_dir(mount.point()).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["default.db", "default.db-shm", "default.db-wal"]);
    fixture.assert_state(1, &[&mount]);
}
