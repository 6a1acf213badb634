//! Software that others wrote, installed from its registry into a directory of the test, with the
//! settings of the environment.
//!
//! A test is skipped, with the reason on stderr, where an interpreter is missing or a registry cannot be
//! reached; once the registry has answered, whatever fails is a failure.

use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::scratch;

/// What ran: whether it succeeded, and all that it printed.
pub struct Ended {
    /// Whether it ended with success.
    pub success: bool,
    /// All that it printed.
    pub output: String,
}

/// What a test needs before it can begin, in a directory that goes with it.
pub struct Setup {
    what: &'static str,
    dir: scratch::Dir,
}

impl Setup {
    /// For what is called so in failures.
    ///
    /// # Panics
    ///
    /// Without a directory for temporary files.
    #[must_use]
    pub fn new(what: &'static str) -> Self {
        Self {
            what,
            dir: scratch::on_disk(),
        }
    }

    /// What it is called in failures.
    #[must_use]
    pub const fn what(&self) -> &'static str {
        self.what
    }

    /// A path in its directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Printed past the test harness, which keeps the output of tests that pass to itself.
    fn skip(&self, reason: &str) {
        let _ = writeln!(std::io::stderr(), "skipped: {}: {reason}", self.what);
    }

    /// Whether these commands are there, each asked for its version; if not, the test is skipped.
    #[must_use]
    pub fn has(&self, commands: &[&[&str]]) -> bool {
        let missing = commands.iter().find(|words| {
            let ended = ended(command(words), PATIENCE).ok().flatten();
            !ended.is_some_and(|ended| ended.success)
        });
        if let Some(words) = missing {
            self.skip(&format!("`{}` does not run here", words.join(" ")));
        }
        missing.is_none()
    }

    /// Whether the registry answers this cheap question; if not, the test is skipped.
    ///
    /// # Panics
    ///
    /// When the question fails in another way than for want of a connection.
    #[must_use]
    #[track_caller]
    pub fn reaches(&self, probe: Command) -> bool {
        let Some(probed) = ended(probe, PROBE_PATIENCE).expect("it has just run") else {
            self.skip(&format!("no answer within {PROBE_PATIENCE:?}"));
            return false;
        };
        if probed.success {
            return true;
        }
        let output = probed.output.to_lowercase();
        let Some(sign) = NO_CONNECTION.iter().find(|sign| output.contains(**sign)) else {
            panic!(
                "{}: the registry answers with a failure:\n{output}",
                self.what
            );
        };
        self.skip(&format!("the registry cannot be reached ({sign})"));
        false
    }

    /// Runs something that must succeed, and returns what it printed.
    ///
    /// # Panics
    ///
    /// With what it printed, when it fails.
    #[track_caller]
    pub fn run(&self, command: Command) -> String {
        let shown = format!("{command:?}");
        let ended = ended(command, PATIENCE).expect("a program that is there");
        let Some(ended) = ended else {
            panic!("{}: not done after {PATIENCE:?}: {shown}", self.what);
        };
        assert!(ended.success, "{}: {shown}\n{}", self.what, ended.output);
        ended.output
    }
}

impl Setup {
    /// The interpreter of a Python environment with these requirements; `None`: the test is skipped.
    ///
    /// # Panics
    ///
    /// When the registry is there, and installing fails.
    #[track_caller]
    pub fn python(&self, requirements: &Path) -> Option<PathBuf> {
        // A pip of its own takes longer than most tests, so the machine's installs, if it can do that.
        let can = "import pip; assert int(pip.__version__.split('.')[0]) >= 23";
        let can = command(&["python3", "-c", can])
            .output()
            .is_ok_and(|it| it.status.success());
        // Debian keeps the module for environments apart from the interpreter.
        if !can && !self.has(&[&["python3", "-c", "import venv, ensurepip"]]) {
            return None;
        }
        let environment = self.path("environment");
        let mut create = command(&["python3", "-m", "venv"]);
        create
            .args(can.then_some("--without-pip"))
            .arg(&environment);
        self.run(create);
        let python = environment.join("bin/python");
        let pip = |words: &[&str]| {
            let mut command = Command::new(if can { Path::new("python3") } else { &python });
            command
                .args(["-m", "pip", "--no-input", "--disable-pip-version-check"])
                .args(words);
            command
        };
        // It says why it found nothing only when it tries again.
        let words = "download --no-deps --retries 1 --timeout 10 hyperframe==6.1.0 --dest";
        let mut probe = pip(&words.split(' ').collect::<Vec<_>>());
        probe.arg(self.path("probe"));
        if !self.reaches(probe) {
            return None;
        }
        let mut install = pip(&[]);
        if can {
            install.arg("--python").arg(&python);
        }
        install.args(["install", "--no-deps", "--no-compile", "--require-hashes"]);
        install.arg("--requirement").arg(requirements);
        self.run(install);
        Some(python)
    }

    /// A project of Node.js with the files of this folder and what it names; `None`: the test is
    /// skipped.
    ///
    /// # Panics
    ///
    /// When the registry is there, and installing fails.
    #[track_caller]
    pub fn javascript(&self, folder: &Path) -> Option<PathBuf> {
        // The first also asks for a version that knows modules by such names.
        let commands: [&[&str]; 2] = [
            &["node", "-e", "require('node:assert/strict')"],
            &["npm", "--version"],
        ];
        if !self.has(&commands) {
            return None;
        }
        let words = "npm view rqlite-js@2.5.7 version --fetch-retries=0 --fetch-timeout=10000";
        if !self.reaches(command(&words.split(' ').collect::<Vec<_>>())) {
            return None;
        }
        let project = self.path("project");
        copy(folder, &project);
        let mut install = command(&["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]);
        install.current_dir(&project);
        self.run(install);
        Some(project)
    }
}

/// A program and its arguments.
#[must_use]
pub fn command(words: &[&str]) -> Command {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    command
}

/// Waits for a command, its output in a file: a pipe would be held open by what it leaves behind.
/// `None` when it was ended after `patience`.
///
/// # Errors
///
/// When it cannot be started.
pub fn ended(mut command: Command, patience: Duration) -> std::io::Result<Option<Ended>> {
    let mut log = tempfile::tempfile()?;
    command.stdin(Stdio::null());
    command.stdout(log.try_clone()?).stderr(log.try_clone()?);
    // What cargo tells this test about its own package is no news for other packages.
    for (name, _) in std::env::vars_os() {
        let told = name.to_string_lossy();
        if told.starts_with("CARGO_PKG_") || told.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    let mut child = command.spawn()?;
    let deadline = Instant::now() + patience;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() > deadline {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    log.seek(SeekFrom::Start(0))?;
    let mut bytes = Vec::new();
    log.read_to_end(&mut bytes)?;
    Ok(Some(Ended {
        success: status.success(),
        output: String::from_utf8_lossy(&bytes).into_owned(),
    }))
}

/// The folder of one language in `wal-tests/clients`.
#[must_use]
pub fn sources(language: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients")).join(language)
}

/// Copies the files of a folder, where tools may then write beside them.
///
/// # Panics
///
/// When they cannot be read or written.
pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a new folder");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("a file in it");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("its kind").is_dir() {
            if entry.file_name() != "target" && entry.file_name() != "node_modules" {
                copy(&entry.path(), &target);
            }
        } else {
            std::fs::copy(entry.path(), target).expect("a copy");
        }
    }
}

/// How long one command may take: an installation over a slow line on a busy machine.
const PATIENCE: Duration = Duration::from_secs(600);

/// Proxies are for the way to registries, not to loopback.
pub const NO_PROXIES: [(&str, &str); 2] = [("NO_PROXY", "*"), ("no_proxy", "*")];

/// How long a registry may take to show that it is there.
const PROBE_PATIENCE: Duration = Duration::from_secs(120);

/// What pip, npm, cargo and go say when there is no way to their registry, in lower case.
const NO_CONNECTION: [&str; 21] = [
    "connect timeout",
    "connection aborted",
    "connection broken",
    "connection error",
    "connection refused",
    "connection reset",
    "connection timed out",
    "could not connect",
    "could not resolve",
    "couldn't connect",
    "couldn't resolve",
    "deadline exceeded",
    "eai_again",
    "econnrefused",
    "econnreset",
    "enetunreach",
    "enotfound",
    "etimedout",
    "i/o timeout",
    "network is unreachable",
    "no such host",
];
