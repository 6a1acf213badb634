//! The torture test with three mounts, on which third-party programs write beside HTTP clients.
//! `WAL_EVENTS=n` sets the number of faults.

use std::path::{Path, PathBuf};
use std::time::Duration;

use wal_tests::mount::Mount;
use wal_tests::seed::seed;
use wal_tests::third_party::{self, Setup, are_installed, command};
use wal_tests::torture::{self, MountProgram, Plan, Schedule};
use wal_tests::workload::CommitStatus;

use crate::torture::setting;

/// The sample for CI, which installs nothing.
#[test]
fn shell_loses_no_commit() {
    if Mount::is_available() && are_installed(&["sqlite3"]) {
        run(vec![MountProgram::shell(); 2], 20);
    }
}

#[test]
fn four_programs_lose_no_commit() {
    if !Mount::is_available() || !are_installed(&["sqlite3", "python3", "make", "c++"]) {
        return;
    }
    let setup = Setup::new("the programs on the mounts");
    let Some(project) = build(&setup) else { return };
    // A version manager's wrapper takes longer to start than the interpreter.
    let script = "import sys; print(sys.executable)";
    let python = setup.run(command(&["python3", "-c", script]));
    let program = |name, interpreter: Option<&str>, file: &str| {
        let file = project.join(file).display().to_string();
        let words = interpreter.into_iter().chain([&*file, "{}"]);
        let words = words.map(str::to_owned).collect();
        MountProgram { name, words }
    };
    let programs = vec![
        MountProgram::shell(),
        program("Python", Some(python.trim()), "main.py"),
        program("better-sqlite3", Some("node"), "main.js"),
        program("modernc", None, "writer"),
    ];
    run(programs, setting("WAL_EVENTS", 40));
}

fn build(setup: &Setup) -> Option<PathBuf> {
    let sources = third_party::sources("mount");
    let project = setup.javascript(&sources)?;
    // The addon's prebuilt binaries are not in the registry, so compile it with Node's own headers.
    let node = setup.run(command(&["node", "--print", "process.execPath"]));
    let prefix = Path::new(node.trim()).ancestors().nth(2).unwrap();
    let mut compile = command(&["npm", "rebuild", "better-sqlite3"]);
    compile.env("npm_config_build_from_source", "true");
    compile.env("npm_config_nodedir", prefix);
    compile.envs([("CFLAGS", "-O0"), ("CXXFLAGS", "-O0")]);
    compile.current_dir(&project);
    setup.run(compile);
    let project = setup.go(&sources)?;
    setup.run(third_party::go(&project, &["build", "-o", "writer", "."]));
    Some(project)
}

fn run(mount_programs: Vec<MountProgram>, faults: usize) {
    let report = torture::run(&Plan {
        seed: seed(),
        nodes: 3,
        time: Duration::from_millis(500 * faults as u64),
        events_min: faults,
        schedule: Schedule::named("mounts").unwrap(),
        clients: 2,
        transaction_clients: 1,
        transactions_min: 0,
        has_consumers: false,
        mount_programs,
    });
    println!("{report}");
    report.count("Torture with mounts");
    assert_eq!(report.violations(), [""; 0]);
    assert!(report.faults.total() >= faults);
    // Guard against a vacuous run.
    let commits = report.mounts.unwrap().count(CommitStatus::Acknowledged);
    assert!(commits >= faults as u64 / 4, "{commits} commits");
}
