//! Confirmation prompts for destructive commands.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use crate::ClientError;

/// Shows `warning` and asks for confirmation, unless `-yes` was given. Fails if the user declines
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
    let _ = write!(out, "{warning} Type yes to continue: ");
    let _ = out.flush();
    let mut reply = String::new();
    let read = io::stdin().lock().read_line(&mut reply);
    if read.is_ok() && reply.trim() == "yes" {
        return Ok(());
    }
    Err(ClientError::Declined)
}
