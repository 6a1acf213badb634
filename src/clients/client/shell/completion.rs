//! Tab completion of table and column names, SQL keywords, dot commands and file names.

use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use super::commands::COMMANDS;
use super::mode::MODES;
use super::schema::Names;
use super::statement::is_identifier_char;
use super::syntax::{KEYWORDS, identifier};

/// The completer for the line editor.
#[derive(Default)]
pub(super) struct Completion {
    pub(super) names: Names,
}

impl Completion {
    /// Returns the byte offset of the word before the cursor, and the completions of that word.
    fn words(&self, before: &str) -> (usize, Vec<String>) {
        let begin = before.rfind(|c| !is_identifier_char(c)).map_or(0, |at| {
            at + before[at..].chars().next().map_or(0, char::len_utf8)
        });
        let word = &before[begin..];
        let has_prefix = |name: &str| {
            let begin = name.get(..word.len());
            begin.is_some_and(|begin| begin.eq_ignore_ascii_case(word))
        };
        let table = before[..begin].strip_suffix('.').map(|before| {
            let begin = before
                .rfind(|c| !is_identifier_char(c))
                .map_or(0, |at| at + 1);
            &before[begin..]
        });
        if let Some(columns) = table.and_then(|table| self.names.get(table)) {
            let columns = columns.iter().filter(|name| has_prefix(name));
            return (begin, columns.map(|name| identifier(name)).collect());
        }
        let columns = self.names.values().flatten();
        let names = self
            .names
            .keys()
            .chain(columns)
            .filter(|name| has_prefix(name));
        let mut words: Vec<String> = names.map(|name| identifier(name)).collect();
        if !word.is_empty() && table.is_none() {
            let is_lowercase = word.starts_with(|c: char| c.is_ascii_lowercase());
            let keywords = KEYWORDS.iter().filter(|keyword| has_prefix(keyword));
            words.extend(keywords.map(|keyword| {
                if is_lowercase {
                    keyword.to_ascii_lowercase()
                } else {
                    (*keyword).to_owned()
                }
            }));
        }
        words.sort_unstable();
        words.dedup();
        (begin, words)
    }
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        position: usize,
        context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let before = &line[..position];
        let (begin, words) = match before.split_once(' ') {
            Some((".backup" | ".import" | ".once" | ".output" | ".read" | ".restore", _)) => {
                return FilenameCompleter::new().complete(line, position, context);
            }
            Some((".mode", name)) => {
                let modes = MODES.iter().filter(|(mode, _)| mode.starts_with(name));
                let modes = modes.map(|(mode, _)| (*mode).to_owned());
                (position - name.len(), modes.collect())
            }
            None if before.starts_with('.') => (0, commands(before)),
            _ => self.words(before),
        };
        let pair = |word: String| Pair {
            display: word.clone(),
            replacement: word,
        };
        Ok((begin, words.into_iter().map(pair).collect()))
    }
}

/// Returns the commands that start with a prefix, followed by a space if they take arguments.
fn commands(begin: &str) -> Vec<String> {
    let commands = COMMANDS
        .iter()
        .filter(|command| command.name.starts_with(begin));
    let ready = commands.map(|command| match command.arguments {
        "" => command.name.to_owned(),
        _ => command.name.to_owned() + " ",
    });
    ready.collect()
}

impl Helper for Completion {}
impl Highlighter for Completion {}
impl Hinter for Completion {
    type Hint = String;
}
impl Validator for Completion {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completes_names_and_keywords() {
        let columns = ["id", "select", "Serial"].map(str::to_owned).to_vec();
        let names = Names::from([("seats".to_owned(), columns)]);
        let completion = Completion { names };
        for (before, begin, words) in [
            ("sel", 0, &["\"select\"", "select"][..]),
            ("SELECT * FROM sea", 14, &["seats"]),
            ("SELECT seats.s", 13, &["\"select\"", "Serial"]),
            ("SELECT x.i", 9, &["id"]),
            ("WHE", 0, &["WHEN", "WHERE"]),
        ] {
            let words = words.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(completion.words(before), (begin, words), "{before}");
        }
    }
}
