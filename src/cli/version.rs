//! `wallaby version`: prints the versions of the program, its libraries and its formats.

use std::io::Write;

/// Prints one line each for Wallaby, its Git commit, SQLite, openraft and the format versions.
///
/// # Errors
///
/// When stdout cannot be written.
pub(crate) fn run() -> std::io::Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let sqlite = wallaby_pages::library_version();
    let commit = env!("WALLABY_COMMIT");
    let protocol = wallaby_transport::VersionRange::SUPPORTED.newest().0;
    let log = wallaby_raft_log::log::VERSION;
    let delta = wallaby_wal::DELTA_VERSION;
    let text = format!(
        "wallaby {version}\ncommit {commit}\nsqlite {sqlite}\nopenraft {OPENRAFT_VERSION}\n\
         formats protocol {protocol}, log {log}, delta {delta}"
    );
    let json = serde_json::json!({
        "version": version,
        "commit": commit,
        "sqlite": sqlite,
        "openraft": OPENRAFT_VERSION,
        "formats": { "protocol": protocol, "log": log, "delta": delta },
    });
    writeln!(
        std::io::stdout(),
        "{}",
        wallaby_client::output::select(text, &json)
    )
}

/// Must match the version pinned in Cargo.toml, because openraft does not expose it at run time.
const OPENRAFT_VERSION: &str = "0.10.2";
