//! `wallaby hash-password`: hashes a password for the `-auth` file.

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

use wallaby_http::auth::password::{self, PasswordError};

/// The reason a password could not be hashed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HashError {
    /// The password cannot be read from stdin.
    #[error("cannot read a password from stdin: {0}")]
    Input(std::io::Error),
    /// The hash function rejected the password or failed.
    #[error(transparent)]
    Password(#[from] PasswordError),
}

/// Reads one line from stdin, and prints its hash.
///
/// # Errors
///
/// Stdin cannot be read, or the password is empty.
pub(crate) fn run() -> Result<(), HashError> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        // Prompt on stderr, so that stdout contains only the hash.
        let _ = write!(
            std::io::stderr(),
            "Password (input is visible; pipe it in to hide it): "
        );
    }
    let mut line = String::new();
    let mut bounded = stdin.lock().take(PASSWORD_BYTES_MAX);
    bounded.read_line(&mut line).map_err(HashError::Input)?;
    let hash = password::hash(line.trim_end_matches(['\r', '\n']))?;
    client::output::report(&hash, &serde_json::json!({ "hash": hash }));
    Ok(())
}

/// The maximum number of bytes read from stdin.
const PASSWORD_BYTES_MAX: u64 = 4096;
