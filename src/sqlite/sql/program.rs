//! [`Program`], the request of both APIs, and the connections that can run its steps.
//!
//! A program of rqlite's API runs as a whole, on a reader or in a batch. That of a session runs in
//! *segments*: the caller asks for its [`Plan`], and passes it to that kind of connection. The
//! connection runs as many steps as it can and returns their progress. The caller advances the
//! program and repeats. Almost every request needs one round.
//!
//! | Steps | Connection |
//! |---|---|
//! | queries, and transactions that only read and end within the request | any reader |
//! | writes, and transactions that write and end within the request | the writer, in a batch |
//! | a read-only transaction that stays open | a reader, which the session holds |
//! | any other transaction that stays open | the writer, which the session holds |

mod wire;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::guard::pragmas;
use crate::session::control::{BeginMode, Boundary};
use crate::session::progress::{SessionState, Stop};
use crate::session::replay::{Replay, ReplayMode};
use crate::session::step::{Step, StepResult, StepStatus};
use crate::text::quotes::Quotes;
use crate::text::tokens::{self, Keyword, Tokens};
use crate::values::{RequestKind, Statement};

/// What the user of a session may do.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Access {
    /// Whether queries may return rows, and statements may be described.
    pub may_read: bool,
    /// Whether statements may write.
    pub may_write: bool,
}

/// Whether a large query is suspended after a page of rows.
///
/// A query is suspended only if no later step can change the session. The state after the first
/// page is therefore final.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Paging {
    /// Every result is complete.
    Off,
    /// A query may be suspended.
    On,
    /// The first step is suspended, and continues with its next page.
    Resume,
}

/// The SQL of a request, with all that is needed to run it.
#[derive(Clone, Debug, PartialEq)]
pub enum Program {
    /// A request of rqlite's API.
    Rqlite(RqliteProgram),
    /// A request of a libSQL session. The segment is shared with the session, which advances it
    /// after the connection has replied.
    Session(Arc<Segment>),
}

/// A request under rqlite's rules: no text has a condition, a text may have several statements, and
/// the change counters and pragmas end with the request.
#[derive(Clone, Debug, PartialEq)]
pub struct RqliteProgram {
    /// The texts with their parameters, in order.
    pub statements: Vec<Statement>,
    /// Whether the statements may write, and the form of their results.
    pub kind: RequestKind,
    /// Whether the statements run as one atomic transaction, which ends at the first failure.
    pub transaction: bool,
    /// The timeout for each text, if any.
    pub statement_timeout: Option<Duration>,
    /// Whether a result column that refers directly to a table column is named `table.column`.
    pub qualify_columns: bool,
    /// Whether a statement fails if two of its result columns have the same name.
    pub needs_unique_columns: bool,
    /// Where an unknown name in double quotes is a string.
    pub quotes: Quotes,
}

/// The steps of a session's request that have not run yet, and the state that they start from.
#[derive(Clone, Debug, PartialEq)]
pub struct Segment {
    /// The steps, in order.
    pub steps: Vec<Step>,
    /// The statuses of the earlier steps of the request.
    pub statuses: Vec<StepStatus>,
    /// The session's state before the first remaining step.
    pub state: SessionState,
    /// The user's permissions.
    pub access: Access,
    /// The size limit for the rows of the remaining steps.
    pub result_bytes_max: usize,
    /// Whether a query may be returned in pages.
    pub paging: Paging,
    /// The transaction that the steps continue, if no connection holds it. The encoding of the
    /// segment omits this field.
    pub replay: Option<Arc<Replay>>,
}

/// The kind of connection that runs the next steps of a session without a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Plan {
    /// A reader.
    Read,
    /// The writer, as a member of a batch.
    Batch,
    /// The writer, in an interactive transaction.
    Interactive,
    /// The writer. The caller submits the first step as a request of its own.
    Vacuum,
}

impl Program {
    /// Creates a program of rqlite's API with default options.
    pub fn new(kind: RequestKind, statements: impl IntoIterator<Item = Statement>) -> Self {
        RqliteProgram::new(kind, statements).into()
    }

    /// Like [`Self::new`], for texts without parameters.
    pub fn of_sql(kind: RequestKind, texts: impl IntoIterator<Item = impl Into<String>>) -> Self {
        RqliteProgram::of_sql(kind, texts).into()
    }

    /// The kind by which the program is routed and authorized. A session reads on the receiving
    /// node, so its program is routed only if it may write.
    #[must_use]
    pub const fn kind(&self) -> RequestKind {
        match self {
            Self::Rqlite(program) => program.kind,
            Self::Session(_) => RequestKind::Execute,
        }
    }

    /// The statements, in order.
    pub fn statements(&self) -> impl Iterator<Item = &Statement> {
        let (statements, steps): (&[Statement], &[Step]) = match self {
            Self::Rqlite(program) => (&program.statements, &[]),
            Self::Session(segment) => (&[], &segment.steps),
        };
        let replayed = self
            .replay()
            .into_iter()
            .flat_map(|replay| replay.history.steps());
        let steps = replayed.chain(steps).map(|step| &step.statement);
        statements.iter().chain(steps)
    }

    /// See [`Segment::replay`].
    #[must_use]
    pub fn replay(&self) -> Option<&Replay> {
        match self {
            Self::Rqlite(_) => None,
            Self::Session(segment) => segment.replay.as_deref(),
        }
    }

    /// Whether all that the program writes is rolled back.
    #[must_use]
    pub(crate) fn is_trial(&self) -> bool {
        self.replay()
            .is_some_and(|replay| replay.mode == ReplayMode::Trial)
    }

    /// Whether the first keyword of a statement shows that it writes. Other statements may too.
    #[must_use]
    pub fn has_write_keyword(&self) -> bool {
        let is_write = |statement: &Statement| tokens::keyword(&statement.sql).is_write();
        match self {
            Self::Rqlite(program) => program.statements.iter().any(is_write),
            Self::Session(segment) => segment.has_write_keyword(),
        }
    }

    /// The mode of `auto_vacuum` that the program turns on before it does anything else.
    #[must_use]
    pub fn initial_auto_vacuum(&self) -> Option<u8> {
        if matches!(self, Self::Session(it) if !it.access.may_write || it.state.is_query_only()) {
            return None;
        }
        self.statements()
            .flat_map(|statement| tokens::statements(&statement.sql))
            .take_while(|sql| matches!(tokens::keyword(sql), Keyword::Begin | Keyword::Pragma))
            .find_map(pragmas::auto_vacuum)
    }

    /// See [`RqliteProgram::runs_alone`]. A session submits its VACUUM as such a program.
    #[must_use]
    pub fn runs_alone(&self) -> bool {
        matches!(self, Self::Rqlite(program) if program.runs_alone())
    }

    /// Returns the approximate memory use of the program in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Rqlite(program) => program.weight(),
            Self::Session(segment) => segment.weight(),
        }
    }
}

impl From<RqliteProgram> for Program {
    fn from(program: RqliteProgram) -> Self {
        Self::Rqlite(program)
    }
}

impl From<Segment> for Program {
    fn from(segment: Segment) -> Self {
        Self::Session(Arc::new(segment))
    }
}

impl RqliteProgram {
    /// Creates a program with default options.
    pub fn new(kind: RequestKind, statements: impl IntoIterator<Item = Statement>) -> Self {
        Self {
            statements: statements.into_iter().collect(),
            kind,
            transaction: false,
            statement_timeout: None,
            qualify_columns: false,
            needs_unique_columns: false,
            quotes: Quotes::default(),
        }
    }

    /// Like [`Self::new`], for texts without parameters.
    pub fn of_sql(kind: RequestKind, texts: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let statements = texts.into_iter().map(|sql| Statement {
            sql: sql.into(),
            parameters: Vec::new(),
        });
        Self::new(kind, statements)
    }

    /// Whether the program may create, alter or drop an object.
    #[must_use]
    pub fn may_change_schema(&self) -> bool {
        let mut tokens = self
            .statements
            .iter()
            .flat_map(|statement| Tokens::new(&statement.sql));
        tokens.any(|token| {
            ["ALTER", "CREATE", "DROP"]
                .iter()
                .any(|word| token.is_word(word))
        })
    }

    /// Whether the program has a pragma or reads a change counter, and so would affect or see other
    /// programs if they were joined into one.
    #[must_use]
    pub fn uses_request_state(&self) -> bool {
        const WORDS: [&str; 4] = ["PRAGMA", "changes", "last_insert_rowid", "total_changes"];
        let mut tokens = self.texts().flat_map(Tokens::new);
        tokens.any(|token| WORDS.iter().any(|word| token.is_word(word)))
    }

    /// Whether the program needs a batch of its own, because it contains a VACUUM, which cannot run
    /// inside a transaction. Such a program is committed in several transactions.
    #[must_use]
    pub fn runs_alone(&self) -> bool {
        !(self.transaction || self.kind == RequestKind::Query)
            && self.texts().any(tokens::has_vacuum)
    }

    /// Whether every statement assigns a pragma.
    pub(crate) fn has_only_assignments(&self) -> bool {
        self.texts()
            .flat_map(tokens::statements)
            .all(|sql| pragmas::assignment(sql).is_some())
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.statements
            .iter()
            .map(|statement| statement.sql.as_str())
    }

    /// Returns the approximate memory use of the program in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        OVERHEAD_BYTES + self.statements.iter().map(Statement::weight).sum::<usize>()
    }
}

impl Segment {
    /// Creates a segment that continues a session from `state`, with all permissions.
    #[must_use]
    pub const fn new(steps: Vec<Step>, state: SessionState) -> Self {
        Self {
            steps,
            statuses: Vec::new(),
            state,
            access: Access {
                may_read: true,
                may_write: true,
            },
            result_bytes_max: usize::MAX,
            paging: Paging::Off,
            replay: None,
        }
    }

    /// See [`Program::has_write_keyword`].
    #[must_use]
    pub fn has_write_keyword(&self) -> bool {
        self.steps.iter().any(|step| step.keyword().is_write())
    }

    /// Chooses the connection for the first step, whose condition must hold. `stop` is the reason
    /// why the previous connection stopped.
    #[must_use]
    pub fn plan(&self, stop: Stop) -> Plan {
        let Some((first, later)) = self.steps.split_first() else {
            return Plan::Read;
        };
        let is_query_only = self.state.is_query_only();
        if !self.access.may_write || (is_query_only && self.access.may_read) {
            return Plan::Read;
        }
        let stays_open = |_: &_| stop == Stop::NeedsTransaction || !first.may_end_in(later);
        match first.begin_mode().filter(stays_open) {
            Some(BeginMode::ReadOnly) => Plan::Read,
            Some(_) => Plan::Interactive,
            None if first.is_vacuum() && !is_query_only => Plan::Vacuum,
            None if stop == Stop::NeedsWriter || !self.access.may_read => Plan::Batch,
            None if self.has_write_keyword() => Plan::Batch,
            None => Plan::Read,
        }
    }

    /// Whether any step could commit an open transaction.
    #[must_use]
    pub fn may_commit(&self) -> bool {
        let mut boundaries = self.steps.iter().filter_map(Step::boundary);
        // A replayed transaction has begun with BEGIN, so no RELEASE ends it.
        boundaries.any(|boundary| {
            boundary == Boundary::Commit || (boundary == Boundary::Release && self.replay.is_none())
        })
    }

    /// Whether every step is a query or a ROLLBACK, and so can safely run twice.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        self.steps.iter().all(Step::is_repeatable)
    }

    /// Whether the first step is a plain COMMIT, and the others could run twice without harm.
    #[must_use]
    pub fn only_commits(&self) -> bool {
        self.steps.split_first().is_some_and(|(first, rest)| {
            first.plain_boundary() == Some(Boundary::Commit) && rest.iter().all(Step::is_repeatable)
        })
    }

    /// Removes the steps that `results` complete.
    pub fn advance(&mut self, results: &[StepResult]) {
        let before = self.statuses.len();
        let statuses = results.iter().filter_map(|result| result.outcome.status());
        self.statuses.extend(statuses.take(self.steps.len()));
        self.steps.drain(..self.statuses.len() - before);
        if let (Some(last), Paging::On | Paging::Resume) = (results.last(), self.paging) {
            self.paging = match last.outcome.status() {
                Some(_) => Paging::On,
                None => Paging::Resume,
            };
        }
    }

    /// Returns the approximate memory use of the segment in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let weight = |step: &Step| step.statement.weight() + size_of_val(&step.condition.0[..]);
        let replayed = self.replay.iter().flat_map(|replay| replay.history.steps());
        OVERHEAD_BYTES + replayed.chain(&self.steps).map(weight).sum::<usize>()
    }
}

/// The memory that a request takes besides its statements.
const OVERHEAD_BYTES: usize = 256;
