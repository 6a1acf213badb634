//! Prompts for passwords, and for the confirmation of destructive commands.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::sync::OnceLock;

use crate::error::{ClientError, UsageError};
use crate::escape::escape;

/// Reads a password without echo from the controlling terminal, so stdin can still be a pipe.
///
/// # Errors
/// The process has no terminal, or the user ends the input.
pub fn password(prompt: &str) -> io::Result<String> {
    rpassword::prompt_password(prompt)
}

/// Completes `NAME` to `NAME:PASSWORD`. A command has one user, who is asked only once, however
/// often the command connects.
pub(crate) fn with_password(user: String) -> Result<String, UsageError> {
    static ENTERED: OnceLock<String> = OnceLock::new();
    if user.is_empty() || user.contains(':') {
        return Ok(user);
    }
    let entered = match ENTERED.get() {
        Some(entered) => entered,
        None => match password(&format!("Password for {user}: ")) {
            Ok(entered) => ENTERED.get_or_init(|| entered),
            Err(error) => return Err(UsageError::NoPassword(user, error)),
        },
    };
    Ok(format!("{user}:{entered}"))
}

/// Shows `warning` and asks for confirmation, unless `--yes` was given. Fails if the user declines
/// or stdin is not a terminal.
pub(crate) fn confirm(is_confirmed: bool, warning: &str) -> Result<(), ClientError> {
    if is_confirmed {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(ClientError::ConfirmationRequired(warning.to_owned()));
    }
    // Write errors are ignored: only an explicit "yes" confirms.
    let mut out = io::stderr();
    let _ = write!(out, "{} Type yes to continue: ", escape(warning));
    let _ = out.flush();
    let mut reply = String::new();
    let read = io::stdin().lock().read_line(&mut reply);
    if read.is_ok() && reply.trim() == "yes" {
        return Ok(());
    }
    Err(ClientError::Declined)
}
