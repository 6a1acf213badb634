//! What a command prints.

use std::fmt::Display;
use std::io::{self, Write as _};

/// Prints a line. Whether somebody still reads it, or `head` has gone, does not matter.
pub(crate) fn say(text: impl Display) {
    let _ = writeln!(io::stdout().lock(), "{text}");
}

/// Prints a warning on standard error.
pub(crate) fn warn(text: impl Display) {
    let _ = writeln!(io::stderr().lock(), "warning: {text}");
}
