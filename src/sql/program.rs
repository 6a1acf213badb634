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

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::session::control::{BeginMode, Boundary};
use crate::session::progress::{SessionState, Stop};
use crate::session::step::{Condition, Step, StepAction, StepResult, StepStatus};
use crate::tokens::{self, Keyword, Tokens};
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

/// The steps of a request that have not run yet, with all that is needed to run them.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Program {
    /// The steps, in order.
    pub steps: Vec<Step>,
    /// Whether the steps may write, and the form of their results in rqlite's API.
    pub kind: RequestKind,
    /// Whether the steps run as one atomic transaction, which ends at the first failure.
    pub transaction: bool,
    /// The timeout for each step, if any.
    pub statement_timeout: Option<Duration>,
    /// Whether a result column that refers directly to a table column is named `table.column`.
    pub qualify_columns: bool,
    /// Whether the steps follow the rules of a libSQL session, to which the following fields apply
    /// instead of the preceding three. Under rqlite's rules, every step runs, its text may have
    /// several statements, and counters and foreign keys belong to the write connection.
    pub is_session: bool,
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
        let step = |statement| Step {
            condition: Condition::default(),
            action: StepAction::Query,
            statement,
        };
        Self {
            steps: statements.into_iter().map(step).collect(),
            kind,
            transaction: false,
            statement_timeout: None,
            qualify_columns: false,
            is_session: false,
            statuses: Vec::new(),
            state: SessionState::default(),
            access: Access {
                may_read: true,
                may_write: true,
            },
            result_bytes_max: usize::MAX,
            paging: Paging::Off,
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

    /// Creates a program that continues a session from `state`, with all permissions.
    #[must_use]
    pub fn of_session(steps: Vec<Step>, state: SessionState) -> Self {
        Self {
            steps,
            is_session: true,
            state,
            ..Self::new(RequestKind::Execute, [])
        }
    }

    /// The statement of each step.
    pub fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.steps.iter().map(|step| &step.statement)
    }

    /// Whether the program may create, alter or drop an object.
    #[must_use]
    pub fn may_change_schema(&self) -> bool {
        let mut tokens = self
            .statements()
            .flat_map(|statement| Tokens::new(&statement.sql));
        tokens.any(|token| {
            ["ALTER", "CREATE", "DROP"]
                .iter()
                .any(|word| token.is_word(word))
        })
    }

    /// Whether the first keyword of a statement shows that it writes. Other statements may too.
    #[must_use]
    pub fn has_write_keyword(&self) -> bool {
        self.steps.iter().any(|step| step.keyword().is_write())
    }

    /// Whether the program contains an assignment to `PRAGMA foreign_keys`.
    #[must_use]
    pub fn sets_foreign_keys(&self) -> bool {
        self.statements()
            .any(|statement| tokens::sets_foreign_keys(&statement.sql))
    }

    /// Whether the program needs a batch of its own, because it contains a VACUUM, which cannot run
    /// inside a transaction. Such a program is committed in several transactions.
    #[must_use]
    pub fn runs_alone(&self) -> bool {
        !(self.transaction || self.is_session || self.kind == RequestKind::Query)
            && self
                .statements()
                .any(|statement| tokens::has_vacuum(&statement.sql))
    }

    /// Chooses the connection for the first step, whose condition must hold. `stop` is the reason
    /// why the previous connection stopped.
    #[must_use]
    pub fn plan(&self, stop: Stop) -> Plan {
        let Some((first, later)) = self.steps.split_first() else {
            return Plan::Read;
        };
        if !self.access.may_write {
            return Plan::Read;
        }
        let stays_open = |_: &_| stop == Stop::NeedsTransaction || !first.may_end_in(later);
        match first.begin_mode().filter(stays_open) {
            Some(BeginMode::ReadOnly) => Plan::Read,
            Some(_) => Plan::Interactive,
            None if first.is_vacuum() => Plan::Vacuum,
            None if stop == Stop::NeedsWriter || !self.access.may_read => Plan::Batch,
            None if self.has_write_keyword() => Plan::Batch,
            None => Plan::Read,
        }
    }

    /// Whether any step could commit an open transaction.
    #[must_use]
    pub fn may_commit(&self) -> bool {
        let mut boundaries = self.steps.iter().filter_map(Step::boundary);
        boundaries.any(|boundary| matches!(boundary, Boundary::Commit | Boundary::Release))
    }

    /// Whether every step is a query or a ROLLBACK, and so can safely run twice.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        let mut keywords = self.steps.iter().map(Step::keyword);
        keywords.all(|keyword| matches!(keyword, Keyword::Other | Keyword::Rollback))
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

    /// Returns the approximate memory use of the program in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let weight = |step: &Step| step.statement.weight() + size_of_val(&step.condition.0[..]);
        256 + self.steps.iter().map(weight).sum::<usize>()
    }
}
