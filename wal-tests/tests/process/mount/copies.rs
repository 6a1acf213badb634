//! Plain copies of the mounted files, while a program commits.

use std::fs::{self, File};
use std::io::Read as _;
use std::sync::atomic::{AtomicU64, Ordering};

use wal_tests::mount::Mount;

use super::fixture::{COUNTER, FILL, Fixture, INCREMENT, shell, shell_at};

/// Each commit grows the file, and changes pages all over it.
const COMMIT: &str = "BEGIN; UPDATE counter SET n = n + 1; INSERT INTO big VALUES(randomblob(3900));
    UPDATE big SET x = randomblob(3000 + abs(random() % 3000)) WHERE rowid IN (1, 200, 400); COMMIT";

/// Returns the counter of a valid copy.
#[track_caller]
fn counter_in(mount: &Mount, file: &str) -> u64 {
    let mut copy = shell_at(&mount.dir().join(file));
    let sql = "PRAGMA integrity_check; SELECT count(*) - n FROM big, counter";
    assert_eq!(copy.run(sql), "ok 500");
    copy.run(COUNTER).parse().unwrap()
}

#[test]
fn copies_under_a_busy_writer_are_valid_and_complete() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    let commits = AtomicU64::new(0);
    for mount in [fixture.mount(), fixture.mount_directory()] {
        let copy_all = || {
            for script in [
                "cp mnt/default.db out",
                "cp -a mnt/default.db mnt/default.db-wal out",
                "tar -C mnt --exclude '*-shm' -c . | (sleep 0.3; tar -C out -x)",
                "(dd bs=64k count=9; sleep 0.3; cat) < mnt/default.db > out/default.db",
            ] {
                let acknowledged = commits.load(Ordering::SeqCst);
                mount
                    .run_script(&format!("rm -rf out; mkdir out; {script}"))
                    .unwrap();
                assert!(
                    counter_in(&mount, "out/default.db") >= acknowledged,
                    "{script}"
                );
            }
        };
        let (mut writer, mut old_reader) = (shell(&mount), shell(&mount));
        std::thread::scope(|scope| {
            let copier = scope.spawn(|| {
                copy_all();
                let before = old_reader.run(&format!("BEGIN; {COUNTER}"));
                copy_all();
                let sql = format!("PRAGMA integrity_check; {COUNTER}");
                assert_eq!(old_reader.run(&sql), format!("ok {before}"));
            });
            while !copier.is_finished() {
                assert_eq!(writer.run(COMMIT), "");
                commits.fetch_add(1, Ordering::SeqCst);
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        });
    }
}

#[test]
fn mounted_file_is_a_source_for_a_load_while_a_program_commits() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    for (commits, mount) in (0..).zip([fixture.mount(), fixture.mount_directory()]) {
        let mut source =
            wallaby_archive::SourceFile::open(&mount.dir().join("mnt/default.db")).unwrap();
        assert_eq!(shell(&mount).run(COMMIT), "");
        let mut copy = File::create(mount.dir().join("copy.db")).unwrap();
        std::io::copy(&mut source, &mut copy).unwrap();
        assert_eq!(counter_in(&mount, "copy.db"), commits);
    }
}

/// Python's `tarfile` and Go's `archive/tar` work like this.
#[test]
fn copy_fits_the_size_that_was_seen_before_the_open() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    let mount = fixture.mount();
    let mut writer = shell(&mount);
    let mut commits = 0;
    wal_tests::mount::wait("an open that follows its stat closely", || {
        assert_eq!(writer.run(COMMIT), "");
        let started = std::time::Instant::now();
        let size = fs::metadata(mount.database()).unwrap().len();
        assert_eq!(writer.run(COMMIT), "");
        let path = mount.database();
        let other_thread = std::thread::spawn(|| fs::metadata(path).unwrap());
        other_thread.join().unwrap();
        commits += 2;
        let mut file = File::open(mount.database()).unwrap();
        let is_close = started.elapsed().as_millis() < 200;
        let mut bytes = vec![0; usize::try_from(size).unwrap()];
        file.read_exact(&mut bytes).unwrap();
        fs::write(mount.dir().join("copy"), bytes).unwrap();
        is_close
    });
    assert_eq!(counter_in(&mount, "copy"), commits - 1);
}

#[test]
fn read_only_connections_hold_no_commit_back() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let uri = format!("file:{}?mode=ro", mount.database().display());
    let mut reader = shell_at(uri.as_ref());
    assert_eq!(
        reader.run(&format!("ATTACH '{uri}' AS again; {COUNTER}")),
        "0"
    );
    assert_eq!(shell(&mount).run(&format!("{INCREMENT}; {FILL}")), "");
    assert_eq!(reader.run("SELECT n FROM again.counter"), "1");
    wal_tests::mount::wait("the checkpoint", || {
        fs::metadata(mount.cache().join("default.pages"))
            .unwrap()
            .len()
            > 500 * 4096
    });
}

/// Python, Node and Java copy with `sendfile`, and fall back to `read` if that fails at once.
#[cfg(target_os = "linux")]
#[test]
fn sendfile_never_returns_an_old_state() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    let mount = fixture.mount();
    let mut old_reader = shell(&mount);
    for commits in 1..=3 {
        mount
            .run_script(&format!("sqlite3 mnt/default.db '{COMMIT}'"))
            .unwrap();
        let mut file = File::open(mount.database()).unwrap();
        let path = mount.dir().join("copy");
        if rustix::fs::sendfile(File::create(&path).unwrap(), &file, None, 1 << 30).is_err() {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).unwrap();
            fs::write(path, bytes).unwrap();
        }
        assert_eq!(counter_in(&mount, "copy"), commits);
        assert_eq!(old_reader.run("SAVEPOINT s; PRAGMA integrity_check"), "ok");
    }
}

#[test]
fn own_backup_of_an_application_is_complete_and_can_be_restored() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    fixture.write(FILL);
    let mount = fixture.mount();
    let copy = mount.dir().join("copy");
    for commits in 1..=3 {
        let connection = mount.connect();
        connection.execute_batch(COMMIT).unwrap();
        fs::write(&copy, fs::read(mount.database()).unwrap()).unwrap();
        assert_eq!(counter_in(&mount, "copy"), commits);
    }
    mount
        .run_script("cp mnt/default.db mnt/default.db-wal .")
        .unwrap();
    fixture.write(INCREMENT);
    let (address, file) = (fixture.cluster.address(0), mount.dir().join("default.db"));
    let output = wal_tests::process::run(&[
        "import",
        "-replace",
        "-host",
        address,
        file.to_str().unwrap(),
    ]);
    assert!(output.status.success(), "{output:?}");
    wal_tests::mount::wait("the restore", || shell(&mount).run(COUNTER) == "3");
}
