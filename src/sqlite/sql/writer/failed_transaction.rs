//! Finds the texts of a request that belong to a transaction that has failed.
//!
//! A client of rqlite's API sends all statements before it sees any result, so it cannot react to
//! an error. The server therefore rolls the transaction back, and runs none of its later texts.
//! Where the transaction ends is read from the SQL, because that is never compiled.

use std::collections::HashMap;
use std::time::Duration;

use rusqlite::ffi;

use crate::failure::Failure;
use crate::results::reply::{Outcome, StatementResult};
use crate::text::splitter::split_statements;
use crate::text::tokens::{self, Keyword, Token, Tokens};
use crate::values::Statement;

/// Follows the transactions that the client has written. Reads no SQL until a text fails.
pub(super) struct FailedTransaction<'a> {
    texts: &'a [Statement],
    /// The number of texts that `levels` reflects.
    read: usize,
    /// The lower-case name of each open savepoint, or `None` for BEGIN, outermost first.
    levels: Vec<Option<String>>,
    /// The levels that have each name. No limit or timeout would bound a search for one.
    named: HashMap<String, Vec<usize>>,
    has_failed: bool,
}

impl<'a> FailedTransaction<'a> {
    pub(super) fn new(texts: &'a [Statement]) -> Self {
        Self {
            texts,
            read: 0,
            levels: Vec::new(),
            named: HashMap::new(),
            has_failed: false,
        }
    }

    /// Returns the outcome of the text at `index`, if it must not run.
    pub(super) fn not_run(&mut self, index: usize) -> Option<Outcome> {
        if !self.has_failed {
            return None;
        }
        let message = "not run, because an earlier error has rolled back its transaction; \
            run the whole transaction again";
        let outcome = Outcome {
            result: StatementResult::Failed(Failure::new(ffi::SQLITE_ABORT, message).into()),
            elapsed: Duration::ZERO,
        };
        self.record(index, &outcome);
        Some(outcome)
    }

    /// Notes the outcome of the text at `index`.
    pub(super) fn record(&mut self, index: usize, outcome: &Outcome) {
        if !matches!(outcome.result, StatementResult::Failed(_)) {
            return;
        }
        for text in &self.texts[self.read..=index] {
            split_statements(&text.sql).for_each(|sql| self.follow(sql));
        }
        self.read = index + 1;
        self.has_failed = !self.levels.is_empty();
    }

    fn follow(&mut self, sql: &str) {
        let mut tokens = Tokens::new(sql);
        let verb = tokens.find(|token| *token != Token::Symbol(b';'));
        let is_verb = |word| verb.is_some_and(|verb| verb.is_word(word));
        match tokens::keyword(sql) {
            Keyword::Begin if self.levels.is_empty() => self.levels.push(None),
            Keyword::Commit | Keyword::Rollback if is_complete(tokens.clone()) => self.truncate(0),
            Keyword::Savepoint if is_verb("SAVEPOINT") => {
                let name = tokens.name().unwrap_or_default().to_ascii_lowercase();
                let levels = self.named.entry(name.clone()).or_default();
                levels.push(self.levels.len());
                self.levels.push(Some(name));
            }
            Keyword::Savepoint => {
                if is_verb("ROLLBACK") {
                    tokens.find(|token| token.is_word("TO"));
                }
                tokens.skip_word("SAVEPOINT");
                if let Some(level) = tokens.name().and_then(|name| self.find(&name)) {
                    self.truncate(level + usize::from(is_verb("ROLLBACK")));
                }
            }
            _ => {}
        }
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.named.get(&name.to_ascii_lowercase())?.last().copied()
    }

    /// Ends all but the outermost `count` levels.
    fn truncate(&mut self, count: usize) {
        for name in self.levels.drain(count..).flatten() {
            self.named.get_mut(&name).and_then(Vec::pop);
        }
    }
}

/// Whether the tokens after COMMIT or ROLLBACK are valid, so that it can end a transaction.
fn is_complete(mut tokens: Tokens<'_>) -> bool {
    if tokens.skip_word("TRANSACTION") {
        tokens.name();
    }
    tokens.all(|token| token == Token::Symbol(b';'))
}
