//! Installs third-party software from its package registry into a scratch directory, using the
//! registry settings of the environment.
//!
//! If an interpreter is missing or the registry is unreachable, the test is skipped and the reason
//! is printed to stderr. Once the registry has responded, any error fails the test.

use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::scratch;

/// The result of a finished command.
pub struct CommandOutput {
    /// Whether the command exited successfully.
    pub success: bool,
    /// The combined stdout and stderr.
    pub output: String,
}

/// Returns whether all of these programs are installed. If not, prints why the test is skipped.
#[must_use]
pub fn are_installed(programs: &[&'static str]) -> bool {
    let is_installed = |program: &&'static str| Setup::new(program).has(&[&[program, "--version"]]);
    programs.iter().all(is_installed)
}

/// A scratch directory in which a test installs its dependencies.
pub struct Setup {
    what: &'static str,
    dir: scratch::Dir,
}

impl Setup {
    /// Creates a setup. `what` names the software in failure messages.
    ///
    /// # Panics
    ///
    /// If the scratch directory cannot be created.
    #[must_use]
    pub fn new(what: &'static str) -> Self {
        Self {
            what,
            dir: scratch::on_disk(),
        }
    }

    /// The name used in failure messages.
    #[must_use]
    pub const fn what(&self) -> &'static str {
        self.what
    }

    /// A path inside the scratch directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes directly to stderr, because the test harness hides the output of passing tests.
    fn skip(&self, reason: &str) {
        let _ = writeln!(std::io::stderr(), "skipped: {}: {reason}", self.what);
    }

    /// Returns whether all `commands` (typically version checks) succeed. If not, prints why the
    /// test is skipped.
    #[must_use]
    pub fn has(&self, commands: &[&[&str]]) -> bool {
        let missing = commands.iter().find(|words| {
            let ended = run_with_timeout(command(words), TIMEOUT).ok().flatten();
            !ended.is_some_and(|ended| ended.success)
        });
        if let Some(words) = missing {
            self.skip(&format!("`{}` failed or is not installed", words.join(" ")));
        }
        missing.is_none()
    }

    /// Runs a cheap registry query and returns whether the registry is reachable. If not, prints
    /// why the test is skipped.
    ///
    /// # Panics
    ///
    /// If the query fails with anything other than a connection error, or if the test's tier must
    /// not use a registry.
    #[must_use]
    #[track_caller]
    pub fn can_reach_registry(&self, probe: Command) -> bool {
        assert!(
            std::env::var_os(check::tier::NO_REGISTRY_VARIABLE).is_none(),
            "only CI may use a registry; see \"Choose a suite\" in wal-tests/README.md"
        );
        let Some(probed) = run_with_timeout(probe, PROBE_TIMEOUT).expect("failed to run the probe")
        else {
            self.skip(&format!("no response within {PROBE_TIMEOUT:?}"));
            return false;
        };
        if probed.success {
            return true;
        }
        let output = probed.output.to_lowercase();
        let Some(sign) = NO_CONNECTION.iter().find(|sign| output.contains(**sign)) else {
            panic!("{}: the registry returned an error:\n{output}", self.what);
        };
        self.skip(&format!("the registry cannot be reached ({sign})"));
        false
    }

    /// Runs a command and returns its output.
    ///
    /// # Panics
    ///
    /// If the command fails or times out.
    #[track_caller]
    pub fn run(&self, command: Command) -> String {
        let shown = format!("{command:?}");
        let ended = run_with_timeout(command, TIMEOUT).expect("failed to run the command");
        let Some(ended) = ended else {
            panic!("{}: timed out after {TIMEOUT:?}: {shown}", self.what);
        };
        assert!(ended.success, "{}: {shown}\n{}", self.what, ended.output);
        ended.output
    }
}

impl Setup {
    /// Creates a Python virtual environment with `requirements` and returns its interpreter.
    /// Returns `None` if the test must be skipped.
    ///
    /// # Panics
    ///
    /// If the registry is reachable but the installation fails.
    #[track_caller]
    pub fn python(&self, requirements: &Path) -> Option<PathBuf> {
        if !self.has_wheels(requirements) {
            return None;
        }
        // Bootstrapping pip takes longer than most tests, so use the system pip if it supports
        // `--python`.
        let can = "import pip; assert int(pip.__version__.split('.')[0]) >= 23";
        let can = command(&["python3", "-c", can])
            .output()
            .is_ok_and(|it| it.status.success());
        // Debian packages the venv module separately from the interpreter.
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
        // pip reports the cause of a connection failure only when it retries.
        let words = "download --no-deps --retries 1 --timeout 10 hyperframe==6.1.0 --dest";
        let mut probe = pip(&words.split(' ').collect::<Vec<_>>());
        probe.arg(self.path("probe"));
        if !self.can_reach_registry(probe) {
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

    /// Downloads the JAR of `group:name:version` from Maven Central, without its dependencies.
    /// Returns `None` if the test must be skipped.
    #[must_use]
    #[track_caller]
    pub fn maven(&self, artifact: &str) -> Option<PathBuf> {
        let (group, rest) = artifact.split_once(':')?;
        let jar = self.path(&format!("{}.jar", rest.replace(':', "-")));
        let mut copy = command(&["mvn", "--batch-mode", "--quiet", "dependency:copy"]);
        copy.arg(format!("-Dartifact={group}:{rest}"));
        copy.arg(format!("-DoutputDirectory={}", self.path("").display()));
        self.has(&[&["mvn", "--version"], &["jar", "--version"]])
            .then(|| {
                self.run(copy);
                jar
            })
    }

    /// Returns whether the pinned wheels suit this machine. If not, prints why the test is skipped.
    /// A file with native wheels has a line such as `# Native wheels: linux-x86_64 3.11 3.12`.
    fn has_wheels(&self, requirements: &Path) -> bool {
        let text = std::fs::read_to_string(requirements).expect("failed to read the requirements");
        let mut lines = text.lines();
        let Some(pinned) = lines.find_map(|line| line.strip_prefix("# Native wheels: ")) else {
            return true;
        };
        let script = "import sysconfig as c; print(c.get_platform(), c.get_python_version())";
        let own = command(&["python3", "-c", script]).output();
        let own = own.map(|own| own.stdout).unwrap_or_default();
        let own = String::from_utf8_lossy(&own);
        let is_pinned = |word| pinned.split(' ').any(|it| it == word);
        let suits = own.split_whitespace().all(is_pinned);
        if !suits {
            self.skip(&format!("the wheels are for {pinned}, not {}", own.trim()));
        }
        suits
    }

    /// Copies the Node.js project in `folder`, installs its dependencies, and returns the copy.
    /// Returns `None` if the test must be skipped.
    ///
    /// # Panics
    ///
    /// If the registry is reachable but the installation fails.
    #[track_caller]
    pub fn javascript(&self, folder: &Path) -> Option<PathBuf> {
        // The first command also requires a version that supports `node:` module names.
        let commands: [&[&str]; 2] = [
            &["node", "-e", "require('node:assert/strict')"],
            &["npm", "--version"],
        ];
        if !self.has(&commands) {
            return None;
        }
        let words = "npm view rqlite-js@2.5.7 version --fetch-retries=0 --fetch-timeout=10000";
        if !self.can_reach_registry(command(&words.split(' ').collect::<Vec<_>>())) {
            return None;
        }
        let project = self.path("project");
        copy(folder, &project);
        let mut install = command(&["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]);
        install.current_dir(&project);
        self.run(install);
        Some(project)
    }

    /// Copies the Go module in `folder`, downloads its dependencies, and returns the copy. Returns
    /// `None` if the test must be skipped.
    ///
    /// # Panics
    ///
    /// If the registry is reachable but the download fails.
    #[track_caller]
    pub fn go(&self, folder: &Path) -> Option<PathBuf> {
        let project = self.path("project");
        copy(folder, &project);
        let is_ready = self.has(&[&["go", "version"]])
            && self.can_reach_registry(go(&project, &["mod", "download"]));
        is_ready.then_some(project)
    }
}

/// Builds a `go` command that runs in `project`, without cgo.
#[must_use]
pub fn go(project: &Path, words: &[&str]) -> Command {
    let mut command = command(&["go"]);
    command.args(words).current_dir(project);
    // On a new machine Go first compiles its standard library; these flags speed that up.
    let flags = std::env::var("GOFLAGS").unwrap_or_default();
    command.env("GOFLAGS", flags + " '-gcflags=all=-N -l -dwarf=false'");
    command.env("CGO_ENABLED", "0").env("GOGC", "400");
    command
}

/// Builds a command from a program and its arguments.
#[must_use]
pub fn command(words: &[&str]) -> Command {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    command
}

/// Runs a command to completion. Returns `None` if it was killed after `timeout`. The output goes
/// to a file, because a leftover child process would hold a pipe open.
///
/// # Errors
///
/// Fails if the command cannot be started or its output cannot be read.
pub fn run_with_timeout(
    mut command: Command,
    timeout: Duration,
) -> std::io::Result<Option<CommandOutput>> {
    let mut log = tempfile::tempfile()?;
    command.stdin(Stdio::null());
    command.stdout(log.try_clone()?).stderr(log.try_clone()?);
    // Cargo's variables describe this package and must not leak into other builds.
    for (name, _) in std::env::vars_os() {
        let key = name.to_string_lossy();
        if key.starts_with("CARGO_PKG_") || key.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    let mut child = command.spawn()?;
    let deadline = Instant::now() + timeout;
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
    Ok(Some(CommandOutput {
        success: status.success(),
        output: String::from_utf8_lossy(&bytes).into_owned(),
    }))
}

/// The directory for `language` in `wal-tests/clients`.
#[must_use]
pub fn sources(language: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients")).join(language)
}

/// Copies a source directory, so that build tools can write next to the files.
///
/// # Panics
///
/// If a file cannot be read or written.
pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("failed to create the directory");
    for entry in std::fs::read_dir(from).expect("failed to open the directory") {
        let entry = entry.expect("failed to list the directory");
        let target = to.join(entry.file_name());
        if entry
            .file_type()
            .expect("failed to read the file type")
            .is_dir()
        {
            if entry.file_name() != "target" && entry.file_name() != "node_modules" {
                copy(&entry.path(), &target);
            }
        } else {
            std::fs::copy(entry.path(), target).expect("failed to copy a file");
        }
    }
}

/// The timeout of one command, which allows for an installation over a slow network.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Environment variables that disable HTTP proxies, which must not be used for loopback.
pub const NO_PROXIES: [(&str, &str); 2] = [("NO_PROXY", "*"), ("no_proxy", "*")];

/// The timeout of the registry probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// Fragments of the connection errors of pip, npm, cargo and go, in lower case.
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
