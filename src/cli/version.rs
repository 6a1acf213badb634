//! `wallaby version`: prints the versions of the program, its libraries and its formats.

use std::io::Write;

/// Prints one line each for Wallaby, its Git commit, SQLite, openraft and the format versions.
///
/// # Errors
///
/// When stdout cannot be written.
pub(crate) fn run() -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    writeln!(stdout, "wallaby {}", env!("CARGO_PKG_VERSION"))?;
    writeln!(
        stdout,
        "commit {}",
        option_env!("WALLABY_COMMIT").unwrap_or("unknown")
    )?;
    writeln!(stdout, "sqlite {}", pages::library_version())?;
    writeln!(stdout, "openraft {OPENRAFT_VERSION}")?;
    let (protocol, log) = (transport::PROTOCOL_VERSION, raft::log::VERSION);
    let delta = wal::DELTA_VERSION;
    writeln!(
        stdout,
        "formats protocol {protocol}, log {log}, delta {delta}"
    )
}

/// Must match the version pinned in Cargo.toml, because openraft does not expose it at run time.
const OPENRAFT_VERSION: &str = "0.10.0-alpha.37";
