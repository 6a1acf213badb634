//! `wallaby version`: what this program is, and which formats it writes.

use std::io::Write;

/// Prints a line for each: Wallaby, the commit it was made of, SQLite, openraft, and the formats.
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

/// Cargo.toml pins this version; openraft itself does not tell it at run time.
const OPENRAFT_VERSION: &str = "0.10.0-alpha.37";
