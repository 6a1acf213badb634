//! Builds and locates the test programs of the workspace.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::{BoxError, progress};

/// A test program that cargo has built.
#[derive(Clone, Debug)]
pub struct Program {
    /// The target name. It is not unique: a library and its binary can have the same name.
    pub name: String,
    /// The executable.
    pub path: PathBuf,
    /// The package directory, which cargo uses as the working directory for tests.
    pub package: PathBuf,
    /// Whether `cargo test` runs the program. `test = false` in its manifest prevents that.
    pub is_default: bool,
    /// Whether to run at the lowest scheduling priority.
    pub is_background: bool,
}

impl Program {
    /// Returns a command that runs the program as cargo would.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = if self.is_background {
            let mut nice = Command::new("nice");
            nice.args(["-n", "19"]).arg(&self.path);
            nice
        } else {
            Command::new(&self.path)
        };
        command
            .current_dir(&self.package)
            .env("CARGO_MANIFEST_DIR", &self.package);
        command
    }

    /// The names of the tests that these options of libtest select.
    pub(crate) fn test_names(&self, options: &[&str]) -> Result<Vec<String>, BoxError> {
        let path = self.path.display();
        let mut command = self.command();
        command.args(["--list", "--format", "terse"]).args(options);
        let output = command.output();
        let output = output.map_err(|error| format!("cannot start {path}: {error}"))?;
        if !output.status.success() {
            return Err(format!("cannot list the tests of {path}: {}", output.status).into());
        }
        let text = String::from_utf8_lossy(&output.stdout);
        let names = text.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }
}

/// Builds the server and all test programs with the profile `optimized`. The injected bugs are
/// compiled in but inactive, so that mutation testing needs no second build.
///
/// # Errors
///
/// If the build fails; the compiler's messages are on stderr.
pub fn build_all() -> Result<(PathBuf, Vec<Program>), BoxError> {
    let build = |targets: &[&str]| {
        let mut arguments = targets.to_vec();
        arguments.extend(["--workspace", "--profile=optimized", WITH_MUTANTS]);
        messages(&mut cargo(&arguments))
    };
    let mut messages = build(&["build", "--bin", "wallaby", "--tests"])?;
    // `--tests` skips the programs with `test = false`, even if `--test *` is given as well.
    messages.retain(|it| it["target"]["kind"][0] != "test");
    messages.extend(build(&["build", "--test", "*"])?);
    server_and_programs(&messages)
}

/// Builds the server and the named test programs with the profile `soak`.
///
/// # Errors
///
/// If the build fails, or a setting of cargo has turned off its optimization.
pub fn build_for_soak(names: &[&str]) -> Result<(PathBuf, Vec<Program>), BoxError> {
    let mut command = cargo(&["build", "--profile=soak", "--workspace", "--bin=wallaby"]);
    let messages = messages(command.args(names.iter().flat_map(|it| ["--test", it])))?;
    let is_optimized = |it: &Value| it["opt_level"] == "3" && it["debug_assertions"] == false;
    if !messages
        .iter()
        .any(|it| is_server(it) && is_optimized(&it["profile"]))
    {
        return Err("the server is not optimized; remove the overrides of cargo's profiles".into());
    }
    server_and_programs(&messages)
}

/// Builds the server with the profile and the features of the calling program, and returns its path.
///
/// # Errors
///
/// If the build fails; the compiler's messages are on stderr.
pub fn build_server() -> Result<PathBuf, BoxError> {
    // A test is target/PROFILE/deps/NAME-HASH, and a tool is target/PROFILE/NAME.
    let running = env::current_exe()?;
    let dir = running.iter().rev().skip(1).find(|name| *name != "deps");
    let profile = match dir.and_then(OsStr::to_str) {
        Some("debug") | None => "dev",
        Some(name) => name,
    };
    let mut command = cargo(&["build", "--quiet", "--bin=wallaby", "--profile", profile]);
    command.args(wallaby_mutants::IS_ENABLED.then_some(WITH_MUTANTS));
    Ok(server_and_programs(&messages(&mut command)?)?.0)
}

/// The option of cargo that compiles the injected bugs in.
const WITH_MUTANTS: &str = "--features=wallaby-mutants/enabled";

fn is_server(message: &Value) -> bool {
    message["target"]["name"] == "wallaby" && message["profile"]["test"] == false
}

fn server_and_programs(messages: &[Value]) -> Result<(PathBuf, Vec<Program>), BoxError> {
    let server = messages.iter().find(|it| is_server(it));
    let server = server.and_then(|it| it["executable"].as_str());
    let server = server.ok_or("cargo did not report the path of the server")?;
    let programs = messages.iter().filter_map(|it| program(it).transpose());
    Ok((server.into(), programs.collect::<Result<_, _>>()?))
}

/// Runs a cargo build and returns its JSON messages.
///
/// # Errors
///
/// If the build fails; the compiler's messages are on stderr.
pub fn messages(build: &mut Command) -> Result<Vec<Value>, BoxError> {
    build
        .args(["--locked", "--message-format=json-render-diagnostics"])
        .stderr(Stdio::inherit());
    let output = progress::during(|| "still building".to_owned(), || build.output())
        .map_err(|error| format!("cannot start cargo: {error}"))?;
    if !output.status.success() {
        return Err("the build failed".into());
    }
    let lines = String::from_utf8_lossy(&output.stdout);
    let messages = lines.lines().filter_map(|it| serde_json::from_str(it).ok());
    Ok(messages.collect())
}

/// Returns the test program that a cargo message describes, if any.
fn program(message: &Value) -> Result<Option<Program>, BoxError> {
    let is_test = message["profile"]["test"].as_bool() == Some(true);
    let (true, Some(path)) = (is_test, message["executable"].as_str()) else {
        return Ok(None);
    };
    let text = |value: &Value| {
        let text = value.as_str().map(str::to_owned);
        text.ok_or_else(|| format!("unexpected cargo message: {message}"))
    };
    let manifest = PathBuf::from(text(&message["manifest_path"])?);
    Ok(Some(Program {
        name: text(&message["target"]["name"])?,
        path: path.into(),
        package: manifest.parent().map(Path::to_owned).unwrap_or_default(),
        is_default: message["target"]["test"] == true,
        is_background: false,
    }))
}

/// Returns a command for the cargo that started this process, run in the workspace root.
#[must_use]
pub fn cargo(arguments: &[&str]) -> Command {
    let mut command = builder(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// Returns a command for a build tool that invokes cargo, run in the workspace root.
///
/// The package variables that cargo set for this process are removed. Build scripts such as ring's
/// watch them, so inheriting them would rebuild half of the dependencies on every run.
#[must_use]
pub fn builder(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root()).env_remove("OUT_DIR");
    for (name, _) in env::vars_os() {
        let variable = name.to_string_lossy();
        if variable.starts_with("CARGO_MANIFEST_") || variable.starts_with("CARGO_PKG_") {
            command.env_remove(&name);
        }
    }
    command
}

/// The root of the workspace.
#[must_use]
pub fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package
        .ancestors()
        .nth(2)
        .expect("the package is in tools/check")
}
