//! Command-line tool that inspects SQLite databases, WAL files and Wallaby data directories.
//!
//! ```text
//! cargo run -p inspect --bin wal-inspect -- --help
//! ```

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

fn main() -> ExitCode {
    let is_terminal = io::stdout().is_terminal();
    let mut out = io::BufWriter::new(io::stdout().lock());
    let code = inspect::run(
        std::env::args_os(),
        &mut out,
        &mut io::stderr().lock(),
        is_terminal,
    );
    ExitCode::from(code)
}
