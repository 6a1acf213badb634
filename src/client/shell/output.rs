//! The destination of results: stdout, or the file of `.output` or `.once`.

use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::output_file::OutputFile;
use crate::{ClientError, Cluster, transfer};

/// The current destination of results.
pub(super) struct Output {
    file: Option<OutputFile>,
    /// For `.once`, the number of statements and commands until the redirection ends.
    items_left: Option<u8>,
    is_terminal: bool,
    /// Set by Ctrl-C.
    cancel_flag: Arc<AtomicBool>,
}

impl Output {
    pub(super) fn new(cancel_flag: Arc<AtomicBool>) -> Self {
        Self {
            file: None,
            items_left: None,
            is_terminal: io::stdout().is_terminal(),
            cancel_flag,
        }
    }

    /// Redirects output to `file`, or back to stdout.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(super) fn redirect(
        &mut self,
        file: Option<&Path>,
        is_once: bool,
    ) -> Result<(), ClientError> {
        let open = |path| OutputFile::open(path).map_err(ClientError::file(path));
        self.file = file.map(open).transpose()?;
        // Counts the `.once` command itself and the item after it.
        self.items_left = is_once.then_some(2);
        Ok(())
    }

    /// Called after each statement or command. Ends a `.once` redirection when it is used up.
    pub(super) fn end_item(&mut self) {
        self.items_left = self.items_left.map(|items| items - 1);
        if self.items_left == Some(0) {
            self.file = None;
            self.items_left = None;
        }
    }

    /// The path of the output file, or `stdout`.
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

    /// Writes `text`. On stdout, Ctrl-C is checked before each line.
    ///
    /// # Errors
    /// [`ClientError::Cancelled`], or the file cannot be written.
    pub(super) fn write(&mut self, text: &str) -> Result<(), ClientError> {
        if let Some(file) = &mut self.file {
            return file.append(text.as_bytes());
        }
        let mut out = BufWriter::new(io::stdout().lock());
        for line in text.split_inclusive('\n') {
            if self.cancel_flag.swap(false, Ordering::Relaxed) {
                return Err(ClientError::Cancelled { is_confirmed: true });
            }
            let written = if self.is_terminal && line.contains(is_unsafe_control) {
                out.write_all(line.replace(is_unsafe_control, "\u{fffd}").as_bytes())
            } else {
                out.write_all(line.as_bytes())
            };
            if written.is_err() {
                // The reader has closed the pipe.
                break;
            }
        }
        let _ = out.flush();
        Ok(())
    }
}

/// Whether a character could start a terminal escape sequence. Database content is untrusted.
fn is_unsafe_control(c: char) -> bool {
    c.is_control() && c != '\n' && c != '\t'
}
