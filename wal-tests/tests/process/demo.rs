//! The demo, as a new user runs it.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, kill_process};
use wal_tests::mount::{Mount, wait};
use wal_tests::process::{self, Process, Signal};
use wal_tests::scratch;
use wal_tests::third_party::are_installed;

const TIMEOUT: Duration = Duration::from_secs(120);
const MOUNTED_ROWS: &str = "default: found 50 of 50 rows written through the mount";
const RUNNING: &str = "Press Ctrl-C";

/// Runs demos, one at a time, with a temporary directory of their own.
struct Demo(scratch::Dir);

impl Demo {
    /// Starts the demo as the last arguments of `wrapper`.
    fn start(&self, wrapper: &[&str], flags: &[&str]) -> Process {
        let mut command = Command::new("env");
        // `Process::spawn` would override the variable.
        command.arg(format!("TMPDIR={}", self.0.path().display()));
        command
            .args(wrapper)
            .arg(process::binary())
            .arg("demo")
            .args(flags);
        command.current_dir(self.0.path());
        command.envs([("WALLABY_DATABASE", "other"), ("WALLABY_TOKEN", "other")]);
        let log = self.0.path().join("output");
        fs::write(&log, "").unwrap();
        Process::spawn(command, &log)
    }

    fn start_until(&self, flags: &[&str], text: &str) -> Process {
        let mut process = self.start(&[], flags);
        wait(text, || {
            assert!(process.ended().is_none(), "{}", self.output());
            self.output().contains(text)
        });
        process
    }

    /// Runs a demo to its end, and returns its output.
    fn complete(&self, wrapper: &[&str], flags: &[&str]) -> String {
        let status = self
            .start(wrapper, &[flags, &["-once"]].concat())
            .wait(TIMEOUT);
        let output = self.output();
        assert!(status.success(), "{status}\n{output}");
        for text in [
            "50 of 50 rows written over HTTP",
            "bytes are equal on all 3 nodes",
        ] {
            assert_eq!(output.matches(text).count(), 2, "{output}");
        }
        assert!(self.is_gone());
        output
    }

    fn output(&self) -> String {
        fs::read_to_string(self.0.path().join("output")).unwrap()
    }

    fn is_named_in(&self, file: &str) -> bool {
        let dir = self.0.path().canonicalize().unwrap();
        fs::read_to_string(file).is_ok_and(|text| text.contains(&format!("{}/", dir.display())))
    }

    /// The nodes and the mount.
    fn children(&self) -> Vec<Pid> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let ours = ids.filter(|id| self.is_named_in(&format!("/proc/{id}/cmdline")));
        ours.filter_map(Pid::from_raw).collect()
    }

    fn is_gone(&self) -> bool {
        self.children().is_empty() && !self.is_named_in("/proc/mounts")
    }
}

#[test]
fn demo_verifies_identical_databases() {
    let output = Demo(scratch::on_disk()).complete(&[], &[]);
    assert!(
        !Mount::is_available() || output.contains(MOUNTED_ROWS),
        "{output}"
    );
}

#[test]
fn ordinary_user_runs_demo_with_and_without_fuse() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: changing the user needs root");
    }
    if !Mount::is_available() || !are_installed(&["fusermount3"]) {
        return;
    }
    for (mode, expected) in [
        ("666", MOUNTED_ROWS),
        ("600", "no mount: cannot open /dev/fuse"),
    ] {
        // The checkout may be private.
        let script = r#"chown 65534 .; mkdir own; mount -t tmpfs none own
            mknod -m "$0" own/fuse c 10 229; mount --bind own/fuse /dev/fuse
            touch own/wallaby; mount --bind "$1" own/wallaby; shift
            setpriv --reuid=65534 --regid=65534 --clear-groups own/wallaby "$@"
            ! grep "$PWD/wallaby-demo" /proc/mounts"#;
        let wrapper = ["unshare", "--mount", "sh", "-ec", script, mode];
        let output = Demo(scratch::on_disk()).complete(&wrapper, &[]);
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn interrupted_demo_leaves_nothing_behind() {
    let demo = Demo(scratch::on_disk());
    let mut process = demo.start_until(&[], "killed node");
    process.signal(Signal::INT);
    assert!(
        matches!(process.wait(TIMEOUT).code(), Some(0 | 130)),
        "{}",
        demo.output()
    );
    assert!(demo.is_gone());
    assert_eq!(
        fs::read_dir(demo.0.path()).unwrap().count(),
        1,
        "only the output remains"
    );
}

#[test]
fn killed_demo_unmounts_and_runs_again() {
    let (demo, flags) = (Demo(scratch::on_disk()), ["-dir", "kept"]);
    let process = demo.start_until(&flags, "killed node");
    process.signal(Signal::KILL);
    wait("the nodes and the mount to end", || demo.is_gone());
    demo.complete(&[], &flags);
}

#[test]
fn failed_demo_detaches_its_killed_mount() {
    if !Mount::is_available() {
        return;
    }
    let demo = Demo(scratch::on_disk());
    let mut process = demo.start_until(&[], RUNNING);
    let children = demo.children();
    assert!(children.len() == 4 && demo.is_named_in("/proc/mounts"));
    // Otherwise the demo could notice the first death, and stop the mount in an orderly way.
    process.signal(Signal::STOP);
    for child in children {
        kill_process(child, Signal::KILL).unwrap();
    }
    process.signal(Signal::CONT);
    assert_eq!(process.wait(TIMEOUT).code(), Some(1), "{}", demo.output());
    assert!(demo.is_gone());
}
