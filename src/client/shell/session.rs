//! What a shell knows: its cluster, how results are shown, and the transaction that is being typed.

use std::io::{self, Write as _};
use std::sync::atomic::Ordering;
use std::time::Instant;

use serde_json::{Value, json};

use super::form::Form;
use super::mistake;
use super::output::Output;
use super::statement::{self, Kind};
use crate::address::escaped;
use crate::{ClientError, Cluster};

/// A shell, wherever its statements come from.
pub(super) struct Session {
    pub(super) cluster: Cluster,
    pub(super) form: Form,
    pub(super) output: Output,
    /// The guarantee for reads.
    pub(super) level: String,
    /// How long a statement may take.
    pub(super) timeout: String,
    /// Whether the first failure ends a script.
    pub(super) is_strict: bool,
    pub(super) shows_changes: bool,
    pub(super) shows_time: bool,
    /// Whether somebody types, and reads hints.
    pub(super) is_dialogue: bool,
    /// Whether names of tables or columns may have changed.
    pub(super) is_schema_new: bool,
    /// The user wants to leave.
    pub(super) is_over: bool,
    /// The rest of a script is not to be run.
    pub(super) is_broken: bool,
    pub(super) failures: usize,
    /// How many files are being read because the one before says so.
    pub(super) depth: usize,
    changes: u64,
    /// This session's `PRAGMA foreign_keys`; `None` follows the cluster's setting.
    foreign_keys: Option<bool>,
    /// Statements since BEGIN: nodes keep no transaction open between requests.
    transaction: Option<Vec<String>>,
}

impl Session {
    pub(super) fn new(cluster: Cluster, form: Form) -> Self {
        Self {
            output: Output::new(cluster.stop().clone()),
            cluster,
            form,
            level: "weak".to_owned(),
            timeout: "30s".to_owned(),
            is_strict: false,
            shows_changes: false,
            shows_time: false,
            is_dialogue: false,
            is_schema_new: true,
            is_over: false,
            is_broken: false,
            failures: 0,
            depth: 0,
            changes: 0,
            foreign_keys: None,
            transaction: None,
        }
    }

    /// Whether what is typed waits for its COMMIT.
    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Somebody has typed a line: what has ended the one before does not end this one.
    pub(super) fn go_on(&mut self) {
        self.is_broken = false;
        self.cluster.stop().store(false, Ordering::Relaxed);
    }

    /// Says something to whoever types.
    pub(super) fn hint(&self, text: &str) {
        if self.is_dialogue {
            // If nobody can see it, nobody misses it.
            let _ = writeln!(io::stderr(), "{text}");
        }
    }

    /// Reports what came of something, and decides whether a script goes on. `line` is where it
    /// stands.
    pub(super) fn conclude(&mut self, result: Result<(), ClientError>, line: Option<usize>) {
        self.output.end_part();
        let Err(error) = result else { return };
        self.failures += 1;
        let is_stopped = matches!(error, ClientError::Stopped { .. });
        self.is_broken = self.is_strict || is_stopped;
        // The terminal has written ^C.
        let begin = if is_stopped { "\n" } else { "" };
        let place = line.filter(|_| !self.is_dialogue || self.depth > 0);
        let place = place.map_or_else(String::new, |line| format!(" near line {line}"));
        // The exit code still says it where nobody reads.
        let _ = writeln!(io::stderr(), "{begin}Error{place}: {error}");
    }

    /// Runs a statement, or keeps it for the end of its transaction.
    ///
    /// # Errors
    /// Why it failed.
    pub(super) fn run(&mut self, text: &str) -> Result<(), ClientError> {
        let refused = |why: &str| Err(ClientError::Refused(why.to_owned()));
        match (statement::kind(text), self.transaction.take()) {
            (Kind::Nothing, transaction) => self.transaction = transaction,
            (Kind::Begin, None) => {
                self.transaction = Some(Vec::new());
                self.hint(
                    "What follows runs at COMMIT, and shows its results then; ROLLBACK drops it.",
                );
            }
            (Kind::Begin, transaction) => {
                self.transaction = transaction;
                return refused("cannot start a transaction within a transaction");
            }
            (Kind::Commit, None) => return refused("cannot commit - no transaction is active"),
            (Kind::Rollback, None) => return refused("cannot rollback - no transaction is active"),
            (Kind::Rollback, Some(_)) => {}
            (Kind::Commit, Some(statements)) if statements.is_empty() => {}
            (Kind::Commit, Some(statements)) => {
                let sent = self.send(&statements, "transaction&");
                if matches!(sent, Err(ClientError::Unreachable(_))) {
                    // Nothing was done, and COMMIT may be said again.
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

    /// Drops a transaction that has no COMMIT.
    ///
    /// # Errors
    /// There is one, with statements that were not run.
    pub(super) fn end(&mut self) -> Result<(), ClientError> {
        match self.transaction.take() {
            Some(statements) if !statements.is_empty() => {
                let count = statements.len();
                let why =
                    format!("there is no COMMIT: {count} statements behind BEGIN were not run");
                Err(ClientError::Refused(why))
            }
            _ => Ok(()),
        }
    }

    /// The rows of a question of the shell's own.
    ///
    /// # Errors
    /// Why there are none.
    pub(super) fn ask(&self, sql: &str) -> Result<Vec<Value>, ClientError> {
        self.ask_at(&self.level, sql)
    }

    /// The same with another guarantee.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub(super) fn ask_at(&self, level: &str, sql: &str) -> Result<Vec<Value>, ClientError> {
        let query = format!("level={}", escaped(level));
        let mut answer = self.cluster.request(&query, &json!([sql]))?;
        let result = &mut answer["results"][0];
        if let Some(why) = result["error"].as_str() {
            return Err(ClientError::Refused(why.to_owned()));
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
            return Err(ClientError::Refused(error.to_owned()));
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
            match parts.find_map(|part| part["error"].as_str()) {
                Some(error) => Err(ClientError::Refused(error.to_owned())),
                None => Ok(results[1]["values"][0][0] == 1),
            }
        };
        let is_on = evaluate(pragma)?;
        if evaluate(&format!("PRAGMA request_foreign_keys={is_on}"))? != is_on {
            let error = "the leader cannot set foreign_keys for one session; upgrade the cluster";
            return Err(ClientError::Refused(error.to_owned()));
        }
        self.foreign_keys = Some(is_on);
        Ok(())
    }

    fn send(&mut self, statements: &[String], query: &str) -> Result<(), ClientError> {
        let (begun, asked) = (Instant::now(), self.cluster.node());
        let (level, timeout) = (escaped(&self.level), escaped(&self.timeout));
        let query = format!("{query}blob_array&timings&level={level}&timeout={timeout}");
        let answer = self.request(&query, json!(statements))?;
        let elapsed = begun.elapsed();
        let node = self.cluster.node();
        if node != asked {
            self.hint(&format!("{node} answers in place of {asked}"));
        }
        if let Some(why) = answer["error"].as_str() {
            return Err(ClientError::Refused(why.to_owned()));
        }
        self.is_schema_new |= statements
            .iter()
            .any(|text| statement::changes_schema(text));
        let results = answer["results"].as_array().into_iter().flatten();
        for (result, statement) in results.zip(statements) {
            if let Some(why) = result["error"].as_str() {
                let place = match (mistake::place(statement, why), statements.len()) {
                    (place, 1) => place,
                    (place, _) if place.is_empty() => format!("{UNDONE}\n  {statement}"),
                    (place, _) => format!("{UNDONE}{place}"),
                };
                return Err(ClientError::Refused(format!("{why}{place}")));
            }
            self.output.write(&self.form.text(result))?;
            let changes = result["rows_affected"].as_u64().unwrap_or(0);
            self.changes += changes;
            if self.shows_changes {
                let total = self.changes;
                let text = format!("changes: {changes}   total_changes: {total}\n");
                self.output.write(&text)?;
            }
        }
        if self.shows_time {
            let (all, node) = (elapsed.as_secs_f64(), answer["time"].as_f64());
            let node = node.unwrap_or(0.0);
            let text = format!("Run Time: real {all:.3} node {node:.3}\n");
            self.output.write(&text)?;
        }
        Ok(())
    }
}

const UNDONE: &str = "; nothing of the transaction is done";
