//! Cleanup of the files and processes of a test run that is killed.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;
use wal_tests::subprocess::isolated;

use crate::disk_full::Disk;

#[test]
fn killed_run_keeps_only_files_of_failed_tests() {
    if let Some(report) = env::var_os(REPORT_VARIABLE).map(PathBuf::from) {
        let kept = report.with_extension("kept");
        if !kept.is_symlink() {
            let failing = thread::spawn(|| {
                let dir = scratch::on_disk();
                let evidence = dir.path().join("evidence");
                fs::write(&evidence, "").unwrap();
                std::os::unix::fs::symlink(evidence, kept).unwrap();
                panic!("simulated failure of an earlier test");
            });
            failing.join().unwrap_err();
        }
        return isolated(|| hang(&report));
    }
    // Kill the whole process group, as Ctrl-C does, then only the parent, which orphans the rest.
    for kill in [kill_process_group, kill_process] {
        let dir = scratch::on_disk();
        let report = dir.path().join("report");
        let mut test = Command::new(env::current_exe().unwrap());
        test.arg("test_cleanup::").process_group(0);
        test.env(REPORT_VARIABLE, &report).env("TMPDIR", dir.path());
        let mut test = test.env_remove("WAL_TEST_MEMORY").spawn().unwrap();
        wait("the child test to start", || report.exists());
        kill(Pid::from_child(&test), Signal::KILL).unwrap();
        test.wait().unwrap();
        for path in fs::read_to_string(&report).unwrap().lines() {
            wait(path, || !Path::new(path).exists());
        }
        assert!(report.with_extension("kept").exists());
    }
}

/// Creates a node, a mount and an in-memory directory, writes their paths to `report`, and waits to
/// be killed.
fn hang(report: &Path) {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let node = PathBuf::from(format!("/proc/{}/exe", cluster.process_id(0)));
    let (mounted, memory) = (scratch::on_disk(), scratch::in_memory());
    let _disk = Disk::mount(mounted.path(), 1 << 20);
    let paths = [&node, cluster.data_dir(0), mounted.path(), memory.path()];
    assert!(paths.iter().all(|path| path.exists()));
    let draft = report.with_extension("draft");
    fs::write(&draft, paths.map(|it| it.to_str().unwrap()).join("\n")).unwrap();
    fs::rename(draft, report).unwrap();
    thread::sleep(2 * TIMEOUT);
}

#[track_caller]
fn wait(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Set in the child process. Names the file in which the child lists its resources.
const REPORT_VARIABLE: &str = "WAL_TOLD";
const TIMEOUT: Duration = Duration::from_secs(60);
