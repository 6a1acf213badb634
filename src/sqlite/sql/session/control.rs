//! Recognizes the steps that begin and end transactions.

use rusqlite::ffi;

use super::progress::SessionState;
use super::step::{Step, StepAction, StepError};
use crate::failure::Failure;
use crate::guard::denial::Denial;
use crate::guard::pragmas;
use crate::schema::schema_log::summarize;
use crate::text::splitter::split_statements;
use crate::text::tokens::{self, Keyword, Token, Tokens};

const LOST_FOREIGN_KEYS: &str = "PRAGMA foreign_keys=OFF would have no effect, because its request \
    closes the stream; send it together with the statements that need it, or use a user or token \
    that has libsql_foreign_keys=false (wallaby help migrations)";

/// How a transaction begins.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum BeginMode {
    /// BEGIN, BEGIN DEFERRED, or an outermost SAVEPOINT.
    Deferred,
    /// BEGIN IMMEDIATE or BEGIN EXCLUSIVE.
    Immediate,
    /// libSQL's BEGIN TRANSACTION READONLY. SQLite parses that word as the transaction's name.
    ReadOnly,
}

/// When a BEGIN asks to take the write lock.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Locking {
    /// At once.
    Immediate,
    /// At its first statement.
    Deferred,
    /// Only if it must.
    Concurrent,
}

/// A statement that begins or ends a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Boundary {
    /// BEGIN.
    Begin,
    /// COMMIT or END.
    Commit,
    /// RELEASE, which commits if it names the outermost savepoint.
    Release,
    /// ROLLBACK without TO.
    Rollback,
}

impl Step {
    /// The kind of the statement that the step runs. Describing counts as a plain query.
    pub(crate) fn keyword(&self) -> Keyword {
        match self.action {
            StepAction::Describe => Keyword::Other,
            StepAction::Query | StepAction::Execute => tokens::keyword(&self.statement.sql),
        }
    }

    /// Whether the step runs or describes a pragma.
    #[must_use]
    pub fn is_pragma(&self) -> bool {
        tokens::keyword(&self.statement.sql) == Keyword::Pragma
    }

    /// Whether the step assigns a pragma.
    #[must_use]
    pub fn is_assignment(&self) -> bool {
        self.keyword() == Keyword::Pragma && pragmas::assignment(&self.statement.sql).is_some()
    }

    /// The error for this step in a request that has only assignments and closes its stream, if the
    /// client's next stream would rely on it in vain. Both start from `state`.
    #[must_use]
    pub fn lost_pragma(&self, state: SessionState) -> Option<StepError> {
        let message = match pragmas::check_lasts(&self.statement.sql, state.foreign_keys).err()? {
            // A migration ends with this, even under a login that starts with foreign keys off.
            Denial::UnusedForeignKeys(true) => return None,
            Denial::UnusedForeignKeys(false) => LOST_FOREIGN_KEYS.to_owned(),
            other => other.to_string(),
        };
        Some(Failure::new(ffi::SQLITE_ERROR, message).into())
    }

    /// If the step changes the schema: the beginning of its statement, without any value.
    #[must_use]
    pub fn schema_change(&self) -> Option<String> {
        let is_change = self.keyword().is_definition();
        is_change.then(|| summarize(Tokens::new(&self.statement.sql)))
    }

    /// How the step affects the boundaries of a transaction, if at all.
    #[must_use]
    pub fn boundary(&self) -> Option<Boundary> {
        self.statement_boundary()
            .filter(|_| self.action != StepAction::Describe)
    }

    /// Like [`Self::boundary`], even if the step only describes its statement. Some clients
    /// describe every statement before they run it.
    #[must_use]
    pub fn statement_boundary(&self) -> Option<Boundary> {
        match tokens::keyword(&self.statement.sql) {
            Keyword::Begin => Some(Boundary::Begin),
            Keyword::Commit => Some(Boundary::Commit),
            Keyword::Rollback => Some(Boundary::Rollback),
            Keyword::Savepoint if self.has_word(1, "RELEASE") => Some(Boundary::Release),
            _ => None,
        }
    }

    /// Recognizes exactly `BEGIN [DEFERRED | IMMEDIATE | CONCURRENT] [TRANSACTION]`.
    #[must_use]
    pub fn locking(&self) -> Option<Locking> {
        let mut tokens = Tokens::new(&self.statement.sql);
        tokens.skip_word("BEGIN").then_some(())?;
        let locking = if tokens.skip_word("CONCURRENT") {
            Locking::Concurrent
        } else if tokens.skip_word("IMMEDIATE") {
            Locking::Immediate
        } else {
            tokens.skip_word("DEFERRED");
            Locking::Deferred
        };
        self.is_plain_from(tokens).then_some(locking)
    }

    /// Like [`Self::boundary`], but only for a statement that is certain to compile.
    #[must_use]
    pub fn plain_boundary(&self) -> Option<Boundary> {
        let mut tokens = Tokens::new(&self.statement.sql);
        tokens.next();
        self.boundary().filter(|_| self.is_plain_from(tokens))
    }

    fn is_plain_from(&self, mut tokens: Tokens<'_>) -> bool {
        tokens.skip_word("TRANSACTION");
        self.statement.parameters.is_empty() && tokens.all(|token| token == Token::Symbol(b';'))
    }

    /// Whether the step begins a transaction if none is open.
    #[must_use]
    pub fn begins_transaction(&self) -> bool {
        self.begin_mode().is_some()
    }

    /// The mode of the transaction that the step begins if none is open.
    pub(crate) fn begin_mode(&self) -> Option<BeginMode> {
        match self.keyword() {
            Keyword::Begin if self.has_word(4, "READONLY") => Some(BeginMode::ReadOnly),
            Keyword::Begin if self.has_word(2, "IMMEDIATE") || self.has_word(2, "EXCLUSIVE") => {
                Some(BeginMode::Immediate)
            }
            Keyword::Begin => Some(BeginMode::Deferred),
            Keyword::Savepoint if self.has_word(1, "SAVEPOINT") => Some(BeginMode::Deferred),
            _ => None,
        }
    }

    /// Whether any of the `later` steps could end the transaction that this step begins.
    pub(crate) fn may_end_in(&self, later: &[Self]) -> bool {
        let is_savepoint = self.keyword() == Keyword::Savepoint;
        later.iter().any(|step| match step.boundary() {
            Some(Boundary::Commit | Boundary::Rollback) => true,
            Some(Boundary::Release) => is_savepoint,
            Some(Boundary::Begin) | None => false,
        })
    }

    /// Whether the step is a single VACUUM, which cannot run inside a batch.
    pub(crate) fn is_vacuum(&self) -> bool {
        self.keyword() == Keyword::Vacuum && self.is_single()
    }

    /// Whether the text has exactly one statement.
    pub(crate) fn is_single(&self) -> bool {
        split_statements(&self.statement.sql).take(2).count() == 1
    }

    /// Whether `word` is among the first `count` tokens.
    fn has_word(&self, count: usize, word: &str) -> bool {
        let tokens = Tokens::new(&self.statement.sql).filter(|token| *token != Token::Symbol(b';'));
        tokens.take(count).any(|token| token.is_word(word))
    }
}
