//! Records the statements that change the main schema, and forgets those that are rolled back.

use crate::text::tokens::{Token, Tokens};

/// A statement that changed the schema.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SchemaChange {
    /// The position of its request in the batch.
    pub request: usize,
    /// The beginning of the statement, which names the object. It has no comments or values.
    pub summary: String,
    /// Whether it is a DROP or an ALTER, which can destroy data.
    pub is_destructive: bool,
}

/// The schema changes of a batch, a load or an interactive transaction.
#[derive(Debug, Default)]
pub struct SchemaChanges {
    /// The first changes, in order.
    pub recorded: Vec<SchemaChange>,
    /// The number of changes that were too many to record.
    pub omitted: u64,
}

/// The schema changes of one connection that have not been taken yet.
#[derive(Debug, Default)]
pub(crate) struct SchemaLog {
    changes: SchemaChanges,
    /// For the open transaction and each savepoint: the recorded and omitted changes before it.
    levels: Vec<(usize, u64)>,
    /// The position of the running request in its batch.
    pub(crate) request: usize,
}

impl SchemaLog {
    /// Notes the beginning of a transaction or a savepoint.
    pub(crate) fn open(&mut self) {
        let changes = &self.changes;
        self.levels.push((changes.recorded.len(), changes.omitted));
    }

    /// Notes that the innermost level has ended and kept its changes.
    pub(crate) fn release(&mut self) {
        self.levels.pop();
    }

    /// Notes that all levels have ended and kept their changes.
    pub(crate) fn commit(&mut self) {
        self.levels.clear();
    }

    /// Forgets the changes of the innermost level, which stays open.
    pub(crate) fn roll_back_level(&mut self) {
        if let Some(&(recorded, omitted)) = self.levels.last() {
            self.changes.recorded.truncate(recorded);
            self.changes.omitted = omitted;
        }
    }

    /// Forgets the changes of all open levels, and ends them.
    pub(crate) fn roll_back(&mut self) {
        self.levels.truncate(1);
        self.roll_back_level();
        self.levels.clear();
    }

    /// Records a statement that has changed the schema.
    pub(crate) fn record(&mut self, sql: &str) {
        let mut tokens = Tokens::new(sql).skip_while(|token| *token == SEMICOLON);
        let Some(verb) = tokens.next() else { return };
        let is_destructive = verb.is_word("DROP") || verb.is_word("ALTER");
        // Other changes cannot use up the space for destructive ones.
        if self.changes.recorded.len() >= CHANGES_MAX << u8::from(is_destructive) {
            self.changes.omitted += 1;
            return;
        }
        self.changes.recorded.push(SchemaChange {
            request: self.request,
            summary: summarize(std::iter::once(verb).chain(tokens)),
            is_destructive,
        });
    }

    /// Takes the changes of the transactions that have reached COMMIT. None may be open.
    pub(crate) fn take(&mut self) -> SchemaChanges {
        self.roll_back();
        self.request = 0;
        std::mem::take(&mut self.changes)
    }
}

/// Joins the tokens before the first place where a statement can have a value or a query.
pub(crate) fn summarize<'s>(tokens: impl Iterator<Item = Token<'s>>) -> String {
    let mut summary = String::new();
    let mut has_target = false;
    for token in tokens {
        let is_end = matches!(token, Token::Symbol(b';' | b'('))
            || ["AS", "DEFAULT", "WHEN"]
                .iter()
                .any(|word| token.is_word(word))
            || (has_target && token.is_word("BEGIN"));
        if is_end || summary.len() >= SUMMARY_BYTES_MAX {
            break;
        }
        has_target |= token.is_word("ON");
        match token {
            Token::Symbol(symbol) => summary.push(char::from(symbol)),
            Token::Word(text) | Token::Quoted(text) => {
                if !summary.is_empty() && !summary.ends_with('.') {
                    summary.push(' ');
                }
                summary.extend(text.chars().take(NAME_CHARS_MAX));
            }
        }
    }
    summary
}

const SEMICOLON: Token<'static> = Token::Symbol(b';');
/// Twice as many are recorded if they are destructive.
const CHANGES_MAX: usize = 1000;
const SUMMARY_BYTES_MAX: usize = 256;
const NAME_CHARS_MAX: usize = 128;
