//! What becomes of the files and processes of a test that cannot remove them itself.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use wal_tests::apart::alone;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use crate::disk_full::Disk;

#[test]
fn a_run_that_is_killed_leaves_only_the_files_of_what_failed() {
    if let Some(told) = env::var_os(TOLD).map(PathBuf::from) {
        let kept = told.with_extension("kept");
        if !kept.is_symlink() {
            let failing = thread::spawn(|| {
                let dir = scratch::on_disk();
                let evidence = dir.path().join("evidence");
                fs::write(&evidence, "").unwrap();
                std::os::unix::fs::symlink(evidence, kept).unwrap();
                panic!("as an earlier test of the run might");
            });
            failing.join().unwrap_err();
        }
        return alone(|| hang(&told));
    }
    // All its processes, as by Ctrl-C; and the first one only, which leaves the others running.
    for kill in [kill_process_group, kill_process] {
        let dir = scratch::on_disk();
        let told = dir.path().join("told");
        let mut test = Command::new(env::current_exe().unwrap());
        test.arg("left_behind::").process_group(0);
        test.env(TOLD, &told).env("TMPDIR", dir.path());
        let mut test = test.env_remove("WAL_TEST_MEMORY").spawn().unwrap();
        wait("the test to begin", || told.exists());
        kill(Pid::from_child(&test), Signal::KILL).unwrap();
        test.wait().unwrap();
        for path in fs::read_to_string(&told).unwrap().lines() {
            wait(path, || !Path::new(path).exists());
        }
        assert!(told.with_extension("kept").exists());
    }
}

/// Has a node, a mount and files in memory, tells where they are, and waits to be killed.
fn hang(told: &Path) {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = PathBuf::from(format!("/proc/{}/exe", cluster.process_id(0)));
    let (mounted, memory) = (scratch::on_disk(), scratch::in_memory());
    let _disk = Disk::mount(mounted.path(), 1 << 20);
    let paths = [&node, cluster.data_dir(0), mounted.path(), memory.path()];
    assert!(paths.iter().all(|path| path.exists()));
    let draft = told.with_extension("draft");
    fs::write(&draft, paths.map(|it| it.to_str().unwrap()).join("\n")).unwrap();
    fs::rename(draft, told).unwrap();
    thread::sleep(2 * PATIENCE);
}

#[track_caller]
fn wait(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "gave up waiting: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Set for the test that is killed: the file in which it says what it has.
const TOLD: &str = "WAL_TOLD";
const PATIENCE: Duration = Duration::from_secs(60);
