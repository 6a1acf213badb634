//! The destination of results: stdout, a pager, or the file of `.output` or `.once`.

use std::fmt::{self, Display};
use std::io::{self, BufWriter, ErrorKind, IsTerminal as _, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use terminal_size::terminal_size_of;
use unicode_width::UnicodeWidthStr as _;

use super::output_file::OutputFile;
use super::pager::Pager;
use crate::cluster::Cluster;
use crate::error::{ClientError, ShellError};
use crate::escape::{EscapedStdout, escape};
use crate::output::warn;
use crate::transfer;

/// The current destination of results.
pub(super) struct Output {
    file: Option<OutputFile>,
    /// For `.once`, the number of statements and commands until the redirection ends.
    items_left: Option<u8>,
    is_terminal: bool,
    pager: Option<Pager>,
    /// Set by Ctrl-C.
    cancel_flag: Arc<AtomicBool>,
}

impl Output {
    pub(super) fn new(cancel_flag: Arc<AtomicBool>) -> Self {
        Self {
            file: None,
            items_left: None,
            is_terminal: io::stdout().is_terminal(),
            pager: Pager::from_environment(),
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
            None if self.is_terminal => transfer::print(cluster, path, EscapedStdout::default()),
            None => transfer::print(cluster, path, io::stdout()),
            Some(file) => file.dump(cluster, path),
        }
    }

    /// The current width of the terminal, or `None` if the output goes elsewhere.
    pub(super) fn width(&self) -> Option<usize> {
        let width = || terminal_size_of(io::stdout()).map_or(80, |(width, _)| width.0.into());
        (self.is_terminal && self.file.is_none()).then(width)
    }

    /// Writes `text`. On stdout, Ctrl-C is checked before each line.
    ///
    /// # Errors
    /// [`ShellError::OutputCancelled`], or the output cannot be written.
    pub(super) fn write(&mut self, text: &dyn Display) -> Result<(), ClientError> {
        if let Some(file) = &mut self.file {
            return file.append(text.to_string().as_bytes());
        }
        let mut out = BufWriter::new(io::stdout().lock());
        let mut result = Ok(());
        let mut written = Ok(());
        self.each_line(text, |line| {
            result = self.check_cancelled();
            if result.is_ok() {
                written = out.write_all(line.as_bytes());
            }
            result.is_ok() && written.is_ok()
        });
        match written.and_then(|()| out.flush()) {
            // A reader such as `head` may close the pipe, but a full disk truncates an export.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                Err(ClientError::file(Path::new("stdout"))(error))
            }
            _ => result,
        }
    }

    /// Like [`Self::write`], through the pager if `text` is higher than the terminal.
    ///
    /// # Errors
    /// As for [`Self::write`].
    pub(super) fn page(&mut self, text: &dyn Display) -> Result<(), ClientError> {
        let Some(pager) = self.pager.as_ref().filter(|_| self.overflows(text)) else {
            return self.write(text);
        };
        // Only the pager's exit stops this. One that survives Ctrl-C must not see an early end.
        let paged = pager.run(|input| {
            let mut input = BufWriter::new(input);
            self.each_line(text, |line| input.write_all(line.as_bytes()).is_ok());
        });
        self.check_cancelled()?;
        let Err(error) = paged else { return Ok(()) };
        let failure = format!("the pager `{}` failed ({error})", pager.0);
        self.pager = None;
        self.write(text)?;
        warn(format!(
            "{failure}, so paging is off; set PAGER to another program"
        ));
        Ok(())
    }

    /// Whether `text` and the next prompt need more lines than the terminal has.
    fn overflows(&self, text: &dyn Display) -> bool {
        let Some((width, (_, height))) = self.width().zip(terminal_size_of(io::stdout())) else {
            return false;
        };
        let mut left = usize::from(height.0);
        self.each_line(text, |line| {
            left = left.saturating_sub(line.trim_end().width().div_ceil(width).max(1));
            left > 0
        });
        left == 0
    }

    /// Draws `text` for as long as `take` returns true for its lines.
    fn each_line(&self, text: &dyn Display, mut take: impl FnMut(&str) -> bool) {
        let mut lines = Lines(|line: &str| {
            if self.is_terminal {
                take(&escape(line))
            } else {
                take(line)
            }
        });
        // The only error is the request to stop.
        let _ = fmt::write(&mut lines, format_args!("{text}"));
    }

    fn check_cancelled(&self) -> Result<(), ClientError> {
        if self.cancel_flag.swap(false, Ordering::Relaxed) {
            Err(ShellError::OutputCancelled.into())
        } else {
            Ok(())
        }
    }
}

/// Passes text, which must be written in whole lines, to a function that takes one line.
struct Lines<F>(F);

impl<F: FnMut(&str) -> bool> fmt::Write for Lines<F> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let continues = text.split_inclusive('\n').all(&mut self.0);
        continues.then_some(()).ok_or(fmt::Error)
    }
}
