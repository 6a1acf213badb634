//! Where results go: the terminal, a file, or a file for once.

use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::output_file::OutputFile;
use crate::{ClientError, Cluster, transfer};

/// Where results go.
pub(super) struct Output {
    file: Option<OutputFile>,
    /// How many statements and commands it is for, if not for all.
    parts_left: Option<u8>,
    is_terminal: bool,
    /// Set by Ctrl-C.
    stop: Arc<AtomicBool>,
}

impl Output {
    pub(super) fn new(stop: Arc<AtomicBool>) -> Self {
        Self {
            file: None,
            parts_left: None,
            is_terminal: io::stdout().is_terminal(),
            stop,
        }
    }

    /// Goes to a file from now on, or to stdout again.
    ///
    /// # Errors
    /// The file cannot be made.
    pub(super) fn redirect(
        &mut self,
        file: Option<&Path>,
        is_for_once: bool,
    ) -> Result<(), ClientError> {
        let open = |path| OutputFile::open(path).map_err(ClientError::file(path));
        self.file = file.map(open).transpose()?;
        // The command that says so is the first.
        self.parts_left = is_for_once.then_some(2);
        Ok(())
    }

    /// A statement or command has ended, and with it perhaps what the file was for.
    pub(super) fn end_part(&mut self) {
        self.parts_left = self.parts_left.map(|parts| parts - 1);
        if self.parts_left == Some(0) {
            self.file = None;
            self.parts_left = None;
        }
    }

    /// The name of the file.
    pub(super) fn name(&self) -> String {
        let file = self.file.as_ref();
        file.map_or_else(
            || "stdout".to_owned(),
            |file| file.path.display().to_string(),
        )
    }

    /// Writes the dump at this URL path.
    ///
    /// # Errors
    /// The download or the write failed.
    pub(super) fn dump(&mut self, cluster: &Cluster, path: &str) -> Result<(), ClientError> {
        match &mut self.file {
            None => transfer::print(cluster, path, io::stdout()),
            Some(file) => file.dump(cluster, path),
        }
    }

    /// Writes a text, line by line as long as nobody has had enough.
    ///
    /// # Errors
    /// [`ClientError::Stopped`], or the file cannot be written.
    pub(super) fn write(&mut self, text: &str) -> Result<(), ClientError> {
        if let Some(file) = &mut self.file {
            return file.append(text.as_bytes());
        }
        let mut out = BufWriter::new(io::stdout().lock());
        for line in text.split_inclusive('\n') {
            if self.stop.swap(false, Ordering::Relaxed) {
                return Err(ClientError::Stopped { is_certain: true });
            }
            let written = if self.is_terminal && line.contains(is_command) {
                out.write_all(line.replace(is_command, "\u{fffd}").as_bytes())
            } else {
                out.write_all(line.as_bytes())
            };
            if written.is_err() {
                // Nobody reads on.
                break;
            }
        }
        let _ = out.flush();
        Ok(())
    }
}

/// Whether a character makes a terminal do something: a database may come from anybody.
fn is_command(c: char) -> bool {
    c.is_control() && c != '\n' && c != '\t'
}
