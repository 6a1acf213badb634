//! Terminal output of the commands.

use std::fmt::Display;
use std::io::{self, Write as _};

/// Prints a line on stdout. Ignores write errors, such as a pipe that `head` has closed.
pub(crate) fn print_line(text: impl Display) {
    let _ = writeln!(io::stdout().lock(), "{text}");
}

/// Prints a line on standard error, where it does not mix with the data on stdout.
pub(crate) fn note(text: impl Display) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Prints a warning on standard error.
pub(crate) fn warn(text: impl Display) {
    note(format_args!("warning: {text}"));
}
