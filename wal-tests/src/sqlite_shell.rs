//! A `sqlite3` process that keeps a database open between statements.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

/// A running shell. Dropping it closes the database normally.
pub struct SqliteShell {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl SqliteShell {
    /// Starts a shell. Returns `None`, and reports the test as skipped, without `sqlite3`.
    #[must_use]
    pub fn open(database: &Path) -> Option<Self> {
        let mut command = Command::new("sqlite3");
        command.arg(database).stdin(Stdio::piped());
        let Ok(mut child) = command.stdout(Stdio::piped()).spawn() else {
            println!("skipped: the test needs the program sqlite3");
            return None;
        };
        let output = BufReader::new(child.stdout.take()?);
        Some(Self { child, output })
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Runs statements, and returns their rows, separated by spaces. Errors go to standard error.
    ///
    /// # Panics
    ///
    /// If the shell has exited.
    pub fn run(&mut self, sql: &str) -> String {
        let input = self.child.stdin.as_mut().expect("the input is piped");
        writeln!(input, "{sql};\n.print {END}").expect("the shell has exited");
        let lines = (&mut self.output).lines();
        let lines = lines.map(|line| line.expect("cannot read the shell's output"));
        let rows: Vec<String> = lines.take_while(|line| line != END).collect();
        rows.join(" ")
    }
}

impl Drop for SqliteShell {
    fn drop(&mut self) {
        // Waiting closes the input, which ends the shell.
        drop(self.child.wait());
    }
}

const END: &str = "end-of-output";
