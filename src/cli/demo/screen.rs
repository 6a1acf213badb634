//! The demo's output: plain lines on stdout, and a progress bar on a terminal.

use std::cell::Cell;
use std::io::IsTerminal;

use serde_json::json;
use wallaby_client::output;

/// The output of the demo.
pub(super) struct Screen {
    terminal: bool,
    steps: usize,
    number: usize,
    current: &'static str,
}

impl Screen {
    /// Creates the output for a demo with this number of steps.
    pub(super) fn new(steps: usize) -> Self {
        let terminal = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
        Self {
            terminal,
            steps,
            number: 0,
            current: "preparing",
        }
    }

    /// Announces the next step.
    pub(super) fn step(&mut self, what: &'static str) {
        self.number += 1;
        self.current = what;
        self.line(&format!("\n[{}/{}] {what}", self.number, self.steps));
    }

    /// The most recently announced step.
    pub(super) fn current(&self) -> &'static str {
        self.current
    }

    /// Prints `text` and a newline.
    pub(super) fn line(&self, text: &str) {
        let json = json!({ "step": self.number, "message": text.trim() });
        output::report(text, &json);
    }

    /// Prints the error that ends the demo.
    pub(super) fn fail(&self, text: &str) {
        if output::is_json() {
            output::diagnose(text, &json!({ "error": text }));
        } else {
            self.line(text);
        }
    }

    /// Creates a progress bar for this number of batches.
    pub(super) fn bar(&self, batches: usize) -> Bar {
        let drawn = self
            .terminal
            .then(|| indicatif::ProgressBar::new(batches as u64));
        Bar {
            drawn,
            batches,
            done: Cell::new(0),
        }
    }
}

/// A progress bar. Without a terminal, it prints a line after each quarter instead.
pub(super) struct Bar {
    drawn: Option<indicatif::ProgressBar>,
    batches: usize,
    done: Cell<usize>,
}

impl Bar {
    /// Records one completed batch.
    pub(super) fn advance(&self) {
        let before = self.done.get();
        self.done.set(before + 1);
        if let Some(drawn) = &self.drawn {
            drawn.inc(1);
            return;
        }
        let quarter = |done: usize| done * 4 / self.batches.max(1);
        if quarter(before) != quarter(before + 1) {
            let done = before + 1;
            let batches = self.batches;
            let json = json!({ "done": done, "batches": batches });
            output::report(format_args!("{done} of {batches} batches"), &json);
        }
    }

    /// Removes the bar from the screen.
    pub(super) fn finish(&self) {
        if let Some(drawn) = &self.drawn {
            drawn.finish_and_clear();
        }
    }
}
