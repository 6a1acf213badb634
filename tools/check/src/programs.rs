//! The test programs of the workspace, as cargo builds them.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// A test program that cargo has built.
#[derive(Clone, Debug)]
pub struct Program {
    /// Its name; a name occurs more than once, for the unit tests of a library and its binary.
    pub name: String,
    /// The executable.
    pub path: PathBuf,
    /// Where its package is: the directory in which cargo would start it.
    pub package: PathBuf,
    /// Whether it is to run only when nothing else wants the processor.
    pub is_behind: bool,
}

impl Program {
    /// Runs it as cargo would.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = if self.is_behind {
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
}

/// Builds the server and all test programs, with the injected bugs compiled in if requested.
///
/// # Errors
///
/// If the build fails; the compiler's messages are on stderr.
pub fn build_all(with_mutants: bool) -> Result<(PathBuf, Vec<Program>), String> {
    // `--test *` adds the test programs that `cargo test` skips.
    let mut arguments = vec!["build", "--bin", "wallaby", "--tests", "--test", "*"];
    arguments.push("--workspace");
    arguments.extend(with_mutants.then_some("--features=wallaby-mutants/enabled"));
    let messages = messages(&arguments)?;
    let is_server =
        |it: &&Value| it["target"]["name"] == "wallaby" && it["profile"]["test"] == false;
    let server = messages.iter().find(is_server);
    let server = server.and_then(|it| it["executable"].as_str());
    let server = server.ok_or("cargo did not report the path of the server")?;
    let programs = messages.iter().filter_map(|it| program(it).transpose());
    Ok((server.into(), programs.collect::<Result<_, _>>()?))
}

/// What cargo says while it builds something.
fn messages(arguments: &[&str]) -> Result<Vec<Value>, String> {
    let output = cargo(arguments)
        .args(["--locked", "--message-format=json-render-diagnostics"])
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cargo does not start: {error}"))?;
    if !output.status.success() {
        return Err("the tests do not build".to_owned());
    }
    let lines = String::from_utf8_lossy(&output.stdout);
    let messages = lines.lines().filter_map(|it| serde_json::from_str(it).ok());
    Ok(messages.collect())
}

/// The test program that a message of cargo tells of, if it tells of one.
fn program(message: &Value) -> Result<Option<Program>, String> {
    let is_test = message["profile"]["test"].as_bool() == Some(true);
    let (true, Some(path)) = (is_test, message["executable"].as_str()) else {
        return Ok(None);
    };
    let text = |value: &Value| {
        let text = value.as_str().map(str::to_owned);
        text.ok_or_else(|| format!("cargo says something else now: {message}"))
    };
    let manifest = PathBuf::from(text(&message["manifest_path"])?);
    Ok(Some(Program {
        name: text(&message["target"]["name"])?,
        path: path.into(),
        package: manifest.parent().map(Path::to_owned).unwrap_or_default(),
        is_behind: false,
    }))
}

/// A command of the cargo that this one was started by, in the root of the workspace.
#[must_use]
pub fn cargo(arguments: &[&str]) -> Command {
    let mut command = builder(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// A program that has cargo build something, in the root of the workspace.
///
/// What cargo tells a program about its package would be taken for news by build scripts (ring's
/// watches these variables), and half of the dependencies would be compiled again each time.
#[must_use]
pub fn builder(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root()).env_remove("OUT_DIR");
    for (name, _) in env::vars_os() {
        let told = name.to_string_lossy();
        if told.starts_with("CARGO_MANIFEST_") || told.starts_with("CARGO_PKG_") {
            command.env_remove(&name);
        }
    }
    command
}

/// The root of the workspace.
#[must_use]
pub fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).expect("it is in tools/check")
}
