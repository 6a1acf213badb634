//! Splits a stream of input lines into SQL statements and dot commands.

use super::statement::{self, Kind};

/// Input that has been read but not yet run.
#[derive(Default)]
pub(super) struct Script {
    text: String,
    /// The number of bytes of `text` already returned as items.
    consumed: usize,
    /// Whether the unconsumed text may contain a complete item.
    needs_scan: bool,
    /// The number of lines pushed so far.
    lines: usize,
}

/// A unit of input that can be run.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Item {
    /// A dot command.
    Command(String),
    /// An SQL statement, and the number of its first line.
    Statement(String, usize),
}

impl Script {
    /// Appends a line of input.
    pub(super) fn push(&mut self, mut line: &str) {
        self.lines += 1;
        if !self.has_partial_statement() {
            let word = line.trim().trim_end_matches(';');
            if EXITS.iter().any(|exit| word.eq_ignore_ascii_case(exit)) {
                line = ".exit";
            }
            self.text.clear();
            self.consumed = 0;
        }
        // Only a semicolon can complete a statement. Without one, the text need not be rescanned.
        self.needs_scan |= line.contains(';') || line.starts_with(COMMAND_PREFIXES);
        self.text.push_str(line);
        self.text.push('\n');
    }

    /// Whether the buffer contains the start of a statement.
    pub(super) fn has_partial_statement(&self) -> bool {
        statement::kind(&self.text[self.consumed..]) != Kind::Empty
    }

    /// Returns the next complete item.
    pub(super) fn next(&mut self) -> Option<Item> {
        if !self.needs_scan {
            return None;
        }
        let rest = &self.text[self.consumed..];
        if self.consumed == 0 && rest.starts_with(COMMAND_PREFIXES) {
            let command = rest.trim_end().to_owned();
            self.clear();
            return Some(Item::Command(command));
        }
        let Some((first, _)) = statement::split(rest) else {
            self.needs_scan = false;
            return None;
        };
        let length = first.len();
        let item = self.statement(length);
        self.consumed += length;
        Some(item)
    }

    /// At the end of input, returns a final statement that lacks its semicolon.
    pub(super) fn rest(mut self) -> Option<Item> {
        let length = self.text.len() - self.consumed;
        self.has_partial_statement().then(|| self.statement(length))
    }

    /// Discards the buffered input.
    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.consumed = 0;
        self.needs_scan = false;
    }

    fn statement(&mut self, length: usize) -> Item {
        let text = &self.text[self.consumed..self.consumed + length];
        let begin = text.len() - text.trim_start().len();
        let after = self.text[self.consumed + begin..].matches('\n').count();
        Item::Statement(text.trim().to_owned(), self.lines + 1 - after)
    }
}

const EXITS: [&str; 3] = ["exit", "quit", r"\q"];
/// No statement starts with a backslash. Such a line is a command of psql, and gets an error.
const COMMAND_PREFIXES: [char; 2] = ['.', '\\'];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_lines_into_statements_and_commands() {
        let mut script = Script::default();
        let mut found = Vec::new();
        for line in [
            "-- all",
            ".mode csv ",
            "SELECT 1; SELECT",
            "  .5;",
            "",
            " SELECT 3; ",
            r"\dt",
            r"\q",
            "SELECT 4",
        ] {
            script.push(line);
            found.extend(std::iter::from_fn(|| script.next()));
        }
        found.extend(script.rest());
        let statement = |text: &str, line| Item::Statement(text.to_owned(), line);
        let expected = [
            Item::Command(".mode csv".to_owned()),
            statement("SELECT 1;", 3),
            statement("SELECT\n  .5;", 3),
            statement("SELECT 3;", 6),
            Item::Command(r"\dt".to_owned()),
            Item::Command(".exit".to_owned()),
            statement("SELECT 4", 9),
        ];
        assert_eq!(found, expected);
    }
}
