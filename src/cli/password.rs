//! Reads, generates and hashes the passwords of the `--auth` file.

use std::io::{BufRead as _, IsTerminal as _, Read as _};

use wallaby_http::auth::password::{self, PasswordError};

/// The reason there is no password, or no hash of it.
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
    /// The operating system's random number generator failed.
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
}

/// `wallaby hash-password`: prints the hash of a password, for a users file that another tool
/// writes, such as Helm.
pub(crate) fn print_hash() -> Result<(), HashError> {
    let hash = hash(&read()?)?;
    wallaby_client::output::report(&hash, &serde_json::json!({ "hash": hash }));
    Ok(())
}

/// Prompts for a password twice, or reads one line from a pipe.
pub(crate) fn read() -> Result<String, HashError> {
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
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// A password of 128 random bits, which needs no quoting in a URL or a shell.
pub(crate) fn generate() -> Result<String, HashError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(HashError::Random)?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

/// The hash of a password that is not empty.
pub(crate) fn hash(password: &str) -> Result<String, HashError> {
    Ok(password::hash(password)?)
}

/// The maximum number of bytes read from stdin.
const PASSWORD_BYTES_MAX: u64 = 4096;
