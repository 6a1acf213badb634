//! The state of a shell session: its connection, output settings and open transaction.

use std::io::{self, Write as _};
use std::sync::atomic::Ordering;
use std::time::Instant;

use serde_json::{Value, json};

use super::error_location;
use super::format::Format;
use super::output::Output;
use super::statement::{self, Kind};
use crate::address::percent_encode;
use crate::{ClientError, Cluster, ShellError};

/// A shell session, interactive or scripted.
pub(super) struct Session {
    pub(super) cluster: Cluster,
    pub(super) format: Format,
    pub(super) output: Output,
    /// The read consistency level.
    pub(super) level: String,
    /// The statement timeout, as a Go duration.
    pub(super) timeout: String,
    /// Whether a script stops at the first error.
    pub(super) bail: bool,
    pub(super) shows_changes: bool,
    pub(super) shows_time: bool,
    /// Whether a user is at the terminal. Hints are printed only then.
    pub(super) is_interactive: bool,
    /// Whether the names for tab completion must be reloaded.
    pub(super) is_schema_stale: bool,
    /// Set by `.quit` and `.exit`.
    pub(super) should_exit: bool,
    /// Whether the rest of the script is skipped, after Ctrl-C or an error with `.bail on`.
    pub(super) is_aborted: bool,
    pub(super) failures: usize,
    /// The current nesting depth of `.read`.
    pub(super) depth: usize,
    changes: u64,
    /// This session's `PRAGMA foreign_keys`; `None` follows the cluster's setting.
    foreign_keys: Option<bool>,
    /// The statements buffered since BEGIN. Nodes keep no transaction open between requests.
    transaction: Option<Vec<String>>,
}

impl Session {
    pub(super) fn new(cluster: Cluster, format: Format) -> Self {
        Self {
            output: Output::new(cluster.cancel_flag().clone()),
            cluster,
            format,
            level: "weak".to_owned(),
            timeout: "30s".to_owned(),
            bail: false,
            shows_changes: false,
            shows_time: false,
            is_interactive: false,
            is_schema_stale: true,
            should_exit: false,
            is_aborted: false,
            failures: 0,
            depth: 0,
            changes: 0,
            foreign_keys: None,
            transaction: None,
        }
    }

    /// Whether statements are being buffered until COMMIT.
    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Clears the error or Ctrl-C of the previous line, so that it does not abort the next one.
    pub(super) fn reset_abort(&mut self) {
        self.is_aborted = false;
        self.cluster.cancel_flag().store(false, Ordering::Relaxed);
    }

    /// Prints a hint on stderr in an interactive session.
    pub(super) fn hint(&self, text: &str) {
        if self.is_interactive {
            // Hints are optional, so write errors are ignored.
            let _ = writeln!(io::stderr(), "{text}");
        }
    }

    /// Finishes a statement or command: prints its error, if any, and decides whether the script
    /// continues. `line` is the line number of the statement.
    pub(super) fn finish_item(&mut self, result: Result<(), ClientError>, line: Option<usize>) {
        self.output.end_item();
        let Err(error) = result else { return };
        self.failures += 1;
        let is_cancelled = matches!(error, ClientError::Cancelled { .. });
        self.is_aborted = self.bail || is_cancelled;
        // The terminal has echoed ^C, so start a new line.
        let prefix = if is_cancelled { "\n" } else { "" };
        let location = line.filter(|_| !self.is_interactive || self.depth > 0);
        let location = location.map_or_else(String::new, |line| format!(" near line {line}"));
        // If stderr is closed, the exit status still reports the failure.
        let _ = writeln!(io::stderr(), "{prefix}Error{location}: {error}");
    }

    /// Runs a statement, or buffers it if a transaction is open.
    ///
    /// # Errors
    /// The request or a statement failed, or BEGIN, COMMIT or ROLLBACK is out of place.
    pub(super) fn run(&mut self, text: &str) -> Result<(), ClientError> {
        match (statement::kind(text), self.transaction.take()) {
            (Kind::Empty, transaction) => self.transaction = transaction,
            (Kind::Begin, None) => {
                self.transaction = Some(Vec::new());
                self.hint("Statements are buffered and run at COMMIT; ROLLBACK discards them.");
            }
            (Kind::Begin, transaction) => {
                self.transaction = transaction;
                return Err(ShellError::NestedTransaction.into());
            }
            (Kind::Commit, None) => return Err(ShellError::NoTransaction("commit").into()),
            (Kind::Rollback, None) => return Err(ShellError::NoTransaction("rollback").into()),
            (Kind::Rollback, Some(_)) => {}
            (Kind::Commit, Some(statements)) if statements.is_empty() => {}
            (Kind::Commit, Some(statements)) => {
                let sent = self.send(&statements, "transaction&");
                if matches!(sent, Err(ClientError::Unreachable(_))) {
                    // Nothing was executed, so the user can retry the COMMIT.
                    self.transaction = Some(statements);
                }
                return sent;
            }
            (Kind::Other, None) if statement::sets_foreign_keys(text) => {
                return self.set_foreign_keys(text);
            }
            (Kind::Other, None) => return self.send(&[text.to_owned()], ""),
            (Kind::Other, Some(mut statements)) => {
                statements.push(text.to_owned());
                self.transaction = Some(statements);
            }
        }
        Ok(())
    }

    /// Discards the open transaction at the end of input.
    ///
    /// # Errors
    /// The transaction had buffered statements.
    pub(super) fn end(&mut self) -> Result<(), ClientError> {
        match self.transaction.take() {
            Some(statements) if !statements.is_empty() => {
                Err(ShellError::Uncommitted(statements.len()).into())
            }
            _ => Ok(()),
        }
    }

    /// Runs an internal statement at the session's consistency level, and returns its rows.
    ///
    /// # Errors
    /// The request or the statement failed.
    pub(super) fn query(&self, sql: &str) -> Result<Vec<Value>, ClientError> {
        self.query_at_level(&self.level, sql)
    }

    /// Like [`Self::query`], at the given consistency level.
    ///
    /// # Errors
    /// The request or the statement failed.
    pub(super) fn query_at_level(&self, level: &str, sql: &str) -> Result<Vec<Value>, ClientError> {
        let query = format!("level={}", percent_encode(level));
        let mut response = self.cluster.request(&query, &json!([sql]))?;
        let result = &mut response["results"][0];
        if let Some(message) = result["error"].as_str() {
            return Err(ClientError::Sql(message.to_owned()));
        }
        Ok(match result["values"].take() {
            Value::Array(rows) => rows,
            _ => Vec::new(),
        })
    }

    /// Sends statements with this session's foreign key setting.
    ///
    /// # Errors
    /// The request failed as a whole.
    pub(super) fn request(&self, query: &str, mut statements: Value) -> Result<Value, ClientError> {
        let (Some(is_on), Some(list)) = (self.foreign_keys, statements.as_array_mut()) else {
            return self.cluster.request(query, &statements);
        };
        list.insert(0, json!(format!("PRAGMA request_foreign_keys={is_on}")));
        let mut response = self.cluster.request(query, &statements)?;
        if let Some(results) = response["results"]
            .as_array_mut()
            .filter(|it| !it.is_empty())
            && let Some(error) = results.remove(0)["error"].as_str()
        {
            return Err(ClientError::Sql(error.to_owned()));
        }
        Ok(response)
    }

    /// Applies `PRAGMA foreign_keys` to this session only. The leader evaluates it in a read-only
    /// request, which does not change the cluster's setting.
    fn set_foreign_keys(&mut self, pragma: &str) -> Result<(), ClientError> {
        let evaluate = |pragma: &str| {
            let statements = json!([pragma, "PRAGMA foreign_keys"]);
            let response = self.cluster.request("level=weak", &statements)?;
            let results = &response["results"];
            let mut parts = [&response, &results[0], &results[1]].into_iter();
            match parts.find_map(|item| item["error"].as_str()) {
                Some(error) => Err(ClientError::Sql(error.to_owned())),
                None => Ok(results[1]["values"][0][0] == 1),
            }
        };
        let is_on = evaluate(pragma)?;
        if evaluate(&format!("PRAGMA request_foreign_keys={is_on}"))? != is_on {
            return Err(ShellError::ForeignKeysUnsupported.into());
        }
        self.foreign_keys = Some(is_on);
        Ok(())
    }

    fn send(&mut self, statements: &[String], query: &str) -> Result<(), ClientError> {
        let (started, first_node) = (Instant::now(), self.cluster.node());
        let (level, timeout) = (percent_encode(&self.level), percent_encode(&self.timeout));
        let query = format!("{query}blob_array&timings&level={level}&timeout={timeout}");
        let response = self.request(&query, json!(statements))?;
        let elapsed = started.elapsed();
        let node = self.cluster.node();
        if node != first_node {
            self.hint(&format!("Failed over from {first_node} to {node}."));
        }
        if let Some(message) = response["error"].as_str() {
            return Err(ClientError::Sql(message.to_owned()));
        }
        self.is_schema_stale |= statements
            .iter()
            .any(|text| statement::changes_schema(text));
        let results = response["results"].as_array().into_iter().flatten();
        for (result, statement) in results.zip(statements) {
            if let Some(message) = result["error"].as_str() {
                let is_rolled_back = statements.len() > 1;
                let mut excerpt = error_location::excerpt(statement, message);
                if is_rolled_back && excerpt.is_empty() {
                    excerpt = format!("\n  {statement}");
                }
                return Err(ClientError::Shell(ShellError::Statement {
                    message: message.to_owned(),
                    is_rolled_back,
                    excerpt,
                }));
            }
            self.output.write(&self.format.text(result))?;
            let changes = result["rows_affected"].as_u64().unwrap_or(0);
            self.changes += changes;
            if self.shows_changes {
                let total = self.changes;
                let text = format!("changes: {changes}   total_changes: {total}\n");
                self.output.write(&text)?;
            }
        }
        if self.shows_time {
            let (all, node) = (elapsed.as_secs_f64(), response["time"].as_f64());
            let node = node.unwrap_or(0.0);
            let text = format!("Run Time: real {all:.3} node {node:.3}\n");
            self.output.write(&text)?;
        }
        Ok(())
    }
}
