//! Records the profile for a profile-guided build.
//!
//! A request passes through much code and repeats little of it, so its cost depends on how that
//! code is inlined and laid out. A profile names functions by their symbols, which differ between
//! targets, so each binary needs its own.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use check::scratch::Scratch;
use check::{BoxError, programs};

use super::files::{self, run, source};
use super::node::Node;

/// Checks that the programs for [`record`] are installed.
pub(crate) fn check_tools() -> Result<(), BoxError> {
    if !merge_program()?.exists() {
        return Err("llvm-profdata is missing; run `rustup component add llvm-tools`".into());
    }
    let curl = run(Command::new("curl").arg("--version"));
    curl.map_err(|_| "curl is missing; on Debian: apt-get install curl")?;
    let openssl = run(Command::new("openssl").arg("version"));
    openssl.map_err(|_| "openssl is missing; on Debian: apt-get install openssl")?;
    Ok(())
}

/// Runs `tools/packaging/workload.sh` on three nodes of an instrumented binary, which have users
/// and an encrypted archive, as in production. Returns the profile, which is removed when this
/// process exits.
pub(crate) fn record(binary: &Path) -> Result<PathBuf, BoxError> {
    println!("== recording a profile");
    let scratch = Scratch::open()?.disk;
    let counts = scratch.join("counts");
    let command = |program: &OsStr| {
        let mut command = Command::new(program);
        // The user's variables could name another cluster, or a proxy.
        command
            .current_dir(&scratch)
            .env_clear()
            .env("PATH", env::var_os("PATH").unwrap_or_default())
            // With `%m`, each process adds its counts to one file as it exits.
            .env("LLVM_PROFILE_FILE", counts.join("%m.profraw"));
        command
    };
    files::write(&scratch.join("users.json"), USERS)?;
    run(command(binary.as_os_str()).args(["archive", "keygen", "archive.key"]))?;
    run(command("openssl".as_ref()).args(CERTIFICATE_REQUEST.split(' ')))?;
    let archive = format!("file://{}", scratch.join("archive").display());
    let mut workload = command("bash".as_ref());
    workload
        .arg(source("tools/packaging/workload.sh"))
        .arg(binary);
    let mut nodes: Vec<Node> = Vec::new();
    for (name, scheme) in [("1", "http"), ("2", "http"), ("3", "https")] {
        let mut node = command(binary.as_os_str());
        node.args(["--node-id", name, "--auth", "users.json"]);
        node.args(["--archive", &archive, "--archive-key", "archive.key"]);
        if scheme == "https" {
            node.args(["--http-cert", "server.crt", "--http-key", "server.key"]);
        }
        if let Some(leader) = nodes.first() {
            node.args(["--join", &leader.raft.to_string()]);
        }
        let node = Node::start(&mut node, &scratch.join(name))?;
        workload.arg(format!("{scheme}://{}", node.http));
        nodes.push(node);
    }
    run(workload.arg("server.crt"))?;
    for node in nodes.into_iter().rev() {
        node.stop(STOP_MAX)?;
    }
    let profile = scratch.join("wallaby.profdata");
    let mut merge = Command::new(merge_program()?);
    run(merge.args(["merge", "--output"]).arg(&profile).arg(counts))?;
    Ok(profile)
}

/// The toolchain's own `llvm-profdata`, because the format changes with the version of LLVM.
fn merge_program() -> Result<PathBuf, BoxError> {
    let libraries = run(programs::builder("rustc".as_ref()).args(["--print", "target-libdir"]))?;
    Ok(Path::new(libraries.trim_end()).with_file_name("bin/llvm-profdata"))
}

/// The workload sends requests both with and without a login.
const USERS: &str = r#"[{"username": "*", "perms": ["all"]}]"#;
const CERTIFICATE_REQUEST: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -keyout server.key -out server.crt -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1";
const STOP_MAX: Duration = Duration::from_secs(60);
