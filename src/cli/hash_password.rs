//! `wallaby hash-password`: hashes a password for the `--auth` file.

use std::io::{BufRead as _, IsTerminal as _, Read as _};

use wallaby_http::auth::password::{self, PasswordError};

/// The reason a password could not be hashed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HashError {
    /// The password cannot be read from stdin.
    #[error("cannot read a password from stdin: {0}")]
    Input(std::io::Error),
    /// The two entries at a terminal are not the same.
    #[error("the passwords differ; run the command again")]
    Mismatch,
    /// The hash function rejected the password or failed.
    #[error(transparent)]
    Password(#[from] PasswordError),
}

/// Prompts for a password or reads one line from a pipe, and prints its hash.
///
/// # Errors
///
/// Stdin cannot be read, or the password is empty or was mistyped.
pub(crate) fn run() -> Result<(), HashError> {
    let stdin = std::io::stdin();
    let mut line = String::new();
    if stdin.is_terminal() {
        let ask = |prompt| wallaby_client::prompt_password(prompt).map_err(HashError::Input);
        line = ask("Password: ")?;
        if ask("Repeat the password: ")? != line {
            return Err(HashError::Mismatch);
        }
    } else {
        let mut bounded = stdin.lock().take(PASSWORD_BYTES_MAX);
        bounded.read_line(&mut line).map_err(HashError::Input)?;
    }
    let hash = password::hash(line.trim_end_matches(['\r', '\n']))?;
    wallaby_client::output::report(&hash, &serde_json::json!({ "hash": hash }));
    Ok(())
}

/// The maximum number of bytes read from stdin.
const PASSWORD_BYTES_MAX: u64 = 4096;
