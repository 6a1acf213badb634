//! The shell's explicit transaction.
//!
//! When a transaction ends with an error, or fails to begin, the rest of its statements must not
//! run on their own. They may already be on their way, from a script or pasted into the terminal.
//! The transaction therefore stays [`State::Aborted`] until the input ends it.

use std::mem;

use serde_json::{Value, json};

use super::hrana::Stream;
use super::statement::Kind;
use crate::cluster::Cluster;
use crate::error::{ClientError, ShellError};

/// Whether a transaction is open.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum State {
    /// Each statement commits on its own.
    #[default]
    Autocommit,
    /// The transaction is open on the cluster.
    Open,
    /// The transaction has ended on the cluster, but not yet in the input.
    Aborted,
}

/// The state of the transaction, and the stream that it runs on.
#[derive(Default)]
pub(super) struct Transaction {
    pub(super) state: State,
    /// What the last error did to the transaction. Printed after that error.
    pub(super) notice: Option<&'static str>,
    stream: Stream,
}

/// The settings of a request in a transaction.
pub(super) struct Context<'a> {
    pub(super) cluster: &'a Cluster,
    /// The query string of the request.
    pub(super) parameters: &'a str,
    /// Whether a failed statement aborts the transaction. A user at a terminal can react instead.
    pub(super) is_script: bool,
}

impl Transaction {
    /// Runs statements until one fails, and returns a response like that of `/db/request`. `kind`
    /// is the kind of the last statement.
    ///
    /// # Errors
    /// The request failed as a whole.
    pub(super) fn run(
        &mut self,
        context: &Context<'_>,
        kind: Kind,
        statements: &[Value],
    ) -> Result<Value, ClientError> {
        let Context {
            cluster,
            parameters,
            is_script,
        } = *context;
        let sent = self.stream.run(cluster, parameters, statements);
        let may_commit = matches!(kind, Kind::Commit | Kind::Release);
        let may_continue = self.state == State::Open && !is_script;
        let (is_outcome_unknown, result) = match sent {
            Ok(reply) if !reply.has_failed => {
                if reply.is_in_transaction {
                    self.state = State::Open;
                } else {
                    *self = Self::default();
                }
                return Ok(reply.content);
            }
            Ok(reply) if may_continue && reply.is_in_transaction && self.is_usable(context) => {
                return Ok(reply.content);
            }
            Ok(reply) => (reply.is_outcome_unknown, Ok(reply.content)),
            // Nothing was sent, so the user can retry the statement.
            Err(error @ ClientError::Unreachable(_)) if may_continue => return Err(error),
            Err(error @ ClientError::Unreachable(_)) => (false, Err(error)),
            Err(ClientError::OutcomeUnknown { url, source }) if !may_commit => {
                (false, Err(ClientError::Unreachable(vec![(url, source)])))
            }
            // The notice says whether the transaction may have committed.
            Err(ClientError::Cancelled { .. }) => (
                may_commit,
                Err(ClientError::Cancelled { is_confirmed: true }),
            ),
            Err(error) => (may_commit, Err(error)),
        };
        self.abort(cluster);
        if matches!(kind, Kind::Commit | Kind::Rollback) {
            self.state = State::Autocommit;
            self.notice = Some(ROLLED_BACK);
        }
        if is_outcome_unknown {
            self.notice = Some(OUTCOME_UNKNOWN);
        }
        result
    }

    /// Rolls the transaction back because of an error.
    pub(super) fn abort(&mut self, cluster: &Cluster) {
        mem::take(&mut self.stream).close(cluster);
        self.state = State::Aborted;
        self.notice = Some(ABORTED);
    }

    /// Rolls the transaction back at the end of the input.
    ///
    /// # Errors
    /// A transaction was open. The error that aborted one has already been reported.
    pub(super) fn end(&mut self, cluster: &Cluster) -> Result<(), ClientError> {
        let ended = mem::take(self);
        ended.stream.close(cluster);
        match ended.state {
            State::Autocommit | State::Aborted => Ok(()),
            State::Open => Err(ShellError::Uncommitted.into()),
        }
    }

    /// Whether the transaction survived an error. One that the cluster has aborted is still
    /// reported as open, but rejects all statements.
    fn is_usable(&mut self, context: &Context<'_>) -> bool {
        let probe = self
            .stream
            .run(context.cluster, context.parameters, &[json!("SELECT 1")]);
        probe.is_ok_and(|reply| !reply.has_failed)
    }
}

const ABORTED: &str =
    "The transaction is aborted and changed nothing. Statements are skipped until ROLLBACK.";
const ROLLED_BACK: &str = "The transaction was rolled back.";
const OUTCOME_UNKNOWN: &str = "The transaction may have committed. Check before you repeat it.";
