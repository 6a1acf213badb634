//! The state of a shell session: its connection, output settings and open transaction.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::Ordering;
use std::time::Instant;

use serde_json::{Value, json};
use ureq::http::StatusCode;

use super::error_location;
use super::format::{Format, Rows};
use super::mode::Mode;
use super::output::Output;
use super::plan::Plan;
use super::screen::Screen;
use super::statement::{self, Kind};
use super::transaction::{Context, State, Transaction};
use crate::address::percent_encode;
use crate::cluster::Cluster;
use crate::error::{ClientError, ShellError};
use crate::output::{diagnose, note};

const SHARED_ROWID: &str = "Warning: outside a transaction, last_insert_rowid() may be 0 or belong \
    to another client. Use RETURNING, or put both statements between BEGIN and COMMIT.";

/// Long enough that only Ctrl-C or the maximum of the server ends a statement.
pub(super) const DEFAULT_TIMEOUT: &str = "168h";

/// How the dumps of sqlite3, Python, rqlite and Wallaby begin their transaction.
const DUMP_BEGIN: &str = "BEGIN TRANSACTION;";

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
    /// Whether an unknown name in double quotes is an error, and not a string.
    pub(super) has_strict_quotes: bool,
    /// Whether a script has begun the open transaction with [`DUMP_BEGIN`].
    is_in_dump: bool,
    pub(super) shows_changes: bool,
    pub(super) shows_time: bool,
    /// Whether a user is at the terminal. Hints are printed only then.
    pub(super) is_interactive: bool,
    /// Whether the input comes from a pipe or a file, and not from a terminal or the arguments.
    pub(super) is_piped: bool,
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
    /// The value of `changes` when the transaction began.
    changes_at_begin: u64,
    /// This session's `PRAGMA foreign_keys`, if it has run one.
    foreign_keys: Option<bool>,
    /// The last statement for each other pragma that the server keeps only for one request.
    pragmas: BTreeMap<String, Value>,
    transaction: Transaction,
}

impl Session {
    pub(super) fn new(cluster: Cluster, format: Format) -> Self {
        Self {
            output: Output::new(cluster.cancel_flag().clone()),
            cluster,
            format,
            level: "weak".to_owned(),
            timeout: DEFAULT_TIMEOUT.to_owned(),
            bail: false,
            has_strict_quotes: true,
            is_in_dump: false,
            shows_changes: false,
            shows_time: false,
            is_interactive: false,
            is_piped: false,
            is_schema_stale: true,
            should_exit: false,
            is_aborted: false,
            failures: 0,
            depth: 0,
            changes: 0,
            changes_at_begin: 0,
            foreign_keys: None,
            pragmas: BTreeMap::new(),
            transaction: Transaction::default(),
        }
    }

    /// Continues with another database. The caller ensures that no transaction is open.
    ///
    /// # Errors
    /// The database cannot be queried. The session then keeps its database.
    pub(super) fn open(&mut self, name: &str) -> Result<(), ClientError> {
        let cluster = self.cluster.with_database(Some(name))?;
        cluster.json("/db/query?level=none&q=SELECT+1")?;
        self.cluster = cluster;
        self.pragmas.clear();
        self.transaction = Transaction::default();
        self.is_schema_stale = true;
        self.hint(&format!("Connected to {}.", self.cluster.node()));
        Ok(())
    }

    /// Whether a transaction is open.
    pub(super) fn state(&self) -> State {
        self.transaction.state
    }

    /// Whether the input comes from a file, a pipe or the arguments, and not from a user.
    fn is_script(&self) -> bool {
        !self.is_interactive || self.depth > 0
    }

    /// Whether a statement enforces foreign keys; `None` follows the cluster's setting. What a user
    /// types behaves as in a libSQL session, where DROP TABLE never changes another table.
    fn foreign_keys_for(&self, text: &str) -> Option<bool> {
        if self.is_piped || self.depth > 0 || statement::has_verb(text, &["SELECT"]) {
            return self.foreign_keys;
        }
        Some(self.foreign_keys.unwrap_or(true) && !statement::drops_or_renames(text))
    }

    /// Clears the error or Ctrl-C of the previous line, so that it does not abort the next one.
    pub(super) fn reset_abort(&mut self) {
        self.is_aborted = false;
        self.cluster.cancel_flag().store(false, Ordering::Relaxed);
    }

    /// Prints a hint on stderr in an interactive session.
    pub(super) fn hint(&self, text: &str) {
        if self.is_interactive {
            note(text);
        }
    }

    /// Finishes a statement or command: prints its error, if any, and decides whether the script
    /// continues. `line` is the line number of the statement. Any error in a script aborts the open
    /// transaction, because the script would otherwise commit a part of it.
    pub(super) fn finish_item(&mut self, result: Result<(), ClientError>, line: Option<usize>) {
        self.output.end_item();
        let Err(error) = result else { return };
        self.failures += 1;
        let is_cancelled = matches!(
            error,
            ClientError::Cancelled { .. } | ClientError::Shell(ShellError::OutputCancelled)
        );
        self.is_aborted |= self.bail || is_cancelled;
        // The terminal has echoed ^C, so start a new line.
        let prefix = if is_cancelled { "\n" } else { "" };
        let location = line.filter(|_| self.is_script());
        let location = location.map_or_else(String::new, |line| format!(" near line {line}"));
        let json = json!({ "error": error.to_string(), "line": line });
        diagnose(format_args!("{prefix}Error{location}: {error}"), &json);
        if self.is_script() && self.state() == State::Open {
            self.transaction.abort(&self.cluster);
        }
        if let Some(notice) = self.transaction.notice.take() {
            note(notice);
        }
    }

    /// Runs a statement and prints its result.
    ///
    /// # Errors
    /// The request or the statement failed, or BEGIN, COMMIT or ROLLBACK is out of place.
    pub(super) fn run(&mut self, text: &str) -> Result<(), ClientError> {
        let kind = statement::kind(text);
        if self.state() == State::Autocommit {
            self.is_in_dump = self.is_script() && text.ends_with(DUMP_BEGIN);
        }
        match (kind, self.state()) {
            (Kind::Empty, _) => Ok(()),
            (Kind::Begin, State::Open) => Err(ShellError::NestedTransaction.into()),
            (Kind::Commit, State::Autocommit) => Err(ShellError::NoTransaction("commit").into()),
            (Kind::Rollback, State::Autocommit) => {
                Err(ShellError::NoTransaction("rollback").into())
            }
            (Kind::Commit | Kind::Rollback, State::Aborted) => {
                self.transaction = Transaction::default();
                self.is_schema_stale = true;
                match kind {
                    Kind::Commit => Err(ShellError::CommitAborted.into()),
                    _ => Ok(()),
                }
            }
            // The notice of the abort said that statements are skipped.
            (_, State::Aborted) if kind != Kind::Begin && self.is_script() => Ok(()),
            (Kind::Other, State::Autocommit) if statement::sets_foreign_keys(text) => {
                self.set_foreign_keys(text)
            }
            (Kind::Other, State::Autocommit) if statement::creates_temporary_object(text) => {
                Err(ShellError::TemporaryOutsideTransaction.into())
            }
            (Kind::Other, State::Open) if sets_secure_delete(text) => {
                Err(ShellError::SecureDeleteInTransaction.into())
            }
            (Kind::Other, State::Open) if self.misses_earlier_insert(text) => {
                Err(ShellError::RowidBeforeInsert.into())
            }
            (Kind::Other, State::Autocommit) if statement::reads_last_rowid(text) => {
                note(SHARED_ROWID);
                self.send(text, kind)
            }
            _ => self.send(text, kind),
        }
    }

    /// Whether a statement makes SQLite parse existing definitions, which may be old enough to have
    /// strings in double quotes.
    fn repeats_definitions(&self, text: &str) -> bool {
        (self.is_in_dump && statement::only_defines(text)) || statement::drops_or_renames(text)
    }

    /// The parameters of both APIs for a request that begins with the statement `text`.
    fn parameters(&self, text: &str) -> String {
        let is_strict = self.has_strict_quotes && !self.repeats_definitions(text);
        format!(
            "timeout={}&strict_quotes={is_strict}",
            percent_encode(&self.timeout)
        )
    }

    /// Whether a statement would see a rowid of 0, because each transaction has a new stream.
    fn misses_earlier_insert(&self, text: &str) -> bool {
        self.changes > 0
            && self.changes == self.changes_at_begin
            && statement::reads_last_rowid(text)
    }

    /// Whether a statement can share a request with its neighbors. In a script's transaction that
    /// makes no visible difference, because the first error aborts the transaction.
    pub(super) fn can_batch(&self, text: &str) -> bool {
        self.state() == State::Open
            && self.is_script()
            && !self.shows_time
            && !sets_secure_delete(text)
            && !self.repeats_definitions(text)
            && !self.misses_earlier_insert(text)
            && statement::kind(text) == Kind::Other
    }

    /// Runs and finishes statements that [`Self::can_batch`] accepts, each with its line number, in
    /// one request. Stops after the first error. Returns the number of finished statements.
    pub(super) fn run_batch(&mut self, batch: &[(&str, usize)]) -> usize {
        let statements = batch.iter().map(|(text, _)| json!(text)).collect();
        let response = match self.request("", statements) {
            Ok(response) => response,
            Err(error) => {
                self.finish_item(Err(error), batch.first().map(|(_, line)| *line));
                return 1;
            }
        };
        for (index, (text, line)) in batch.iter().enumerate() {
            let printed = self.print(text, &response["results"][index]);
            let has_failed = printed.is_err();
            self.finish_item(printed, Some(*line));
            if has_failed {
                return index + 1;
            }
        }
        batch.len()
    }

    /// Rolls back the open transaction at the end of input.
    ///
    /// # Errors
    /// A transaction was open.
    pub(super) fn end(&mut self) -> Result<(), ClientError> {
        self.reset_abort();
        self.transaction.end(&self.cluster)
    }

    /// Runs an internal statement at the session's consistency level, and returns its rows.
    ///
    /// # Errors
    /// The request or the statement failed.
    pub(super) fn query(&mut self, sql: &str) -> Result<Vec<Value>, ClientError> {
        self.query_at_level(&self.level.clone(), sql)
    }

    /// Like [`Self::query`], at the given consistency level.
    ///
    /// # Errors
    /// The request or the statement failed.
    pub(super) fn query_at_level(
        &mut self,
        level: &str,
        sql: &str,
    ) -> Result<Vec<Value>, ClientError> {
        let query = format!("level={}", percent_encode(level));
        let mut response = self.request(&query, vec![json!(sql)])?;
        let result = &mut response["results"][0];
        if let Some(message) = result["error"].as_str() {
            return Err(ClientError::Sql(message.to_owned()));
        }
        Ok(match result["values"].take() {
            Value::Array(rows) => rows,
            _ => Vec::new(),
        })
    }

    /// Runs statements in the open transaction until one fails. Outside a transaction, sends them
    /// to `/db/request` with the query string `query` and this session's pragmas.
    ///
    /// # Errors
    /// The request failed as a whole, or the transaction is aborted.
    pub(super) fn request(
        &mut self,
        query: &str,
        statements: Vec<Value>,
    ) -> Result<Value, ClientError> {
        self.request_with(query, statements, self.foreign_keys)
    }

    fn request_with(
        &mut self,
        query: &str,
        statements: Vec<Value>,
        foreign_keys: Option<bool>,
    ) -> Result<Value, ClientError> {
        match self.state() {
            State::Aborted => Err(ShellError::TransactionAborted.into()),
            State::Open => self.run_in_transaction(Kind::Other, &statements),
            State::Autocommit => {
                let first = statements.first().and_then(Value::as_str);
                let mut all: Vec<Value> = match first.and_then(wallaby_sql::pragma_assignment) {
                    // The server rejects such a pragma in a request without other statements.
                    Some((name, _)) if wallaby_sql::is_connection_pragma(&name) => {
                        vec![json!("SELECT 1")]
                    }
                    Some(_) => Vec::new(),
                    None if first.is_some_and(|sql| statement::has_verb(sql, &["VACUUM"])) => {
                        Vec::new()
                    }
                    None => self.pragmas.values().cloned().collect(),
                };
                all.extend(
                    foreign_keys.map(|is_on| json!(format!("PRAGMA request_foreign_keys={is_on}"))),
                );
                let is_select = statements.len() == 1
                    && first.is_some_and(|sql| statement::has_verb(sql, &["SELECT"]));
                let count = all.len();
                all.extend(statements);
                match self.autocommit(query, all) {
                    Err(ClientError::OutcomeUnknown { url, source }) if is_select => {
                        Err(ClientError::Unreachable(vec![(url, source)]))
                    }
                    response => without_first_results(response?, count),
                }
            }
        }
    }

    /// Sends statements to `/db/request`. That endpoint needs both `query` and `execute`, so a user
    /// who is denied gets a second attempt at the endpoint for this kind of statement.
    fn autocommit(&self, query: &str, statements: Vec<Value>) -> Result<Value, ClientError> {
        let is_read = |sql: &Value| sql.as_str().is_some_and(statement::is_read);
        let endpoint = if statements.iter().all(is_read) {
            "query"
        } else {
            "execute"
        };
        let statements = statements.into();
        match self.cluster.request(query, &statements) {
            Err(ClientError::Rejected { status, .. }) if status == StatusCode::UNAUTHORIZED => {
                let path = format!("/db/{endpoint}?{query}");
                self.cluster.post_statements(&path, &statements)
            }
            response => response,
        }
    }

    fn run_in_transaction(
        &mut self,
        kind: Kind,
        statements: &[Value],
    ) -> Result<Value, ClientError> {
        let first = statements.first().and_then(Value::as_str);
        let context = Context {
            cluster: &self.cluster,
            parameters: &self.parameters(first.unwrap_or_default()),
            is_script: self.is_script(),
        };
        self.transaction.run(&context, kind, statements)
    }

    /// Runs the BEGIN or SAVEPOINT that opens a transaction. A new stream enforces foreign keys, so
    /// it first gets the setting that applies to the shell's other statements.
    fn begin(&mut self, text: &str) -> Result<Value, ClientError> {
        self.transaction = Transaction::default();
        self.changes_at_begin = self.changes;
        let is_on = match self.foreign_keys_for(text) {
            Some(is_on) => Ok(is_on),
            None => self.evaluate_foreign_keys("PRAGMA foreign_keys"),
        };
        let is_on = is_on.inspect_err(|_| self.transaction.abort(&self.cluster))?;
        let mut statements: Vec<Value> = self.pragmas.values().cloned().collect();
        statements.extend([json!(format!("PRAGMA foreign_keys={is_on}")), json!(text)]);
        let response = self.run_in_transaction(Kind::Begin, &statements)?;
        let response = without_first_results(response, statements.len() - 1)?;
        if self.state() == State::Open && !self.is_script() {
            self.hint("The cluster rolls back a transaction that idles while other clients wait.");
        }
        Ok(response)
    }

    /// Applies `PRAGMA foreign_keys` to this session only.
    fn set_foreign_keys(&mut self, pragma: &str) -> Result<(), ClientError> {
        self.foreign_keys = Some(self.evaluate_foreign_keys(pragma)?);
        Ok(())
    }

    /// Returns whether foreign keys are enforced after `pragma`. The leader evaluates it in a
    /// read-only request, which does not change the cluster's setting.
    fn evaluate_foreign_keys(&self, pragma: &str) -> Result<bool, ClientError> {
        let statements = vec![json!(pragma), json!("PRAGMA foreign_keys")];
        let response = self.autocommit("level=weak", statements)?;
        let results = &response["results"];
        let mut parts = [&response, &results[0], &results[1]].into_iter();
        match parts.find_map(|item| item["error"].as_str()) {
            Some(error) => Err(ClientError::Sql(error.to_owned())),
            None => Ok(results[1]["values"][0][0] == 1),
        }
    }

    fn send(&mut self, text: &str, kind: Kind) -> Result<(), ClientError> {
        let started = Instant::now();
        let first_node = self.cluster.node();
        let response = match (kind, self.state()) {
            (Kind::Begin, _) | (Kind::Savepoint, State::Autocommit) => self.begin(text)?,
            (_, State::Open) => self.run_in_transaction(kind, &[json!(text)])?,
            _ => {
                let level = percent_encode(&self.level);
                let parameters = self.parameters(text);
                let query = format!("blob_array&raw_values&timings&level={level}&{parameters}");
                self.request_with(&query, vec![json!(text)], self.foreign_keys_for(text))?
            }
        };
        let elapsed = started.elapsed();
        let node = self.cluster.node();
        if node != first_node {
            self.hint(&format!("Failed over from {first_node} to {node}."));
        }
        if let Some(message) = response["error"].as_str() {
            return Err(ClientError::Sql(message.to_owned()));
        }
        self.print(text, &response["results"][0])?;
        if self.shows_time {
            let all = elapsed.as_secs_f64();
            let node = response["time"].as_f64();
            let node = node.unwrap_or(0.0);
            let text = format!("Run Time: real {all:.3} node {node:.3}\n");
            self.output.write(&text)?;
        }
        Ok(())
    }

    /// Writes output that may be long. Only a user's own statements are paged, and none in a
    /// transaction, which would block other writers or time out while the user reads.
    ///
    /// # Errors
    /// See [`Output::write`].
    pub(super) fn show(&mut self, text: &dyn Display) -> Result<(), ClientError> {
        if self.is_script() || self.state() == State::Open {
            self.output.write(text)
        } else {
            self.output.page(text)
        }
    }

    fn print_rows(&mut self, text: &str, result: &Value) -> Result<(), ClientError> {
        let Some(rows) = result["values"].as_array().filter(|rows| !rows.is_empty()) else {
            return Ok(());
        };
        let format = self.format.clone();
        let is_drawn = matches!(
            format.mode,
            Mode::Box | Mode::Column | Mode::Line | Mode::Table
        );
        let is_tree = (is_drawn || format.mode == Mode::List) && statement::explains_plan(text);
        match self.output.width() {
            Some(width) if is_tree => self.show(&Plan { steps: rows, width }),
            Some(width) if is_drawn => self.show(&Screen::new(&format, Rows::new(result), width)),
            _ => self.show(&format.text(result)),
        }
    }

    /// Prints the result of the statement `text`, or returns its error.
    fn print(&mut self, text: &str, result: &Value) -> Result<(), ClientError> {
        self.is_schema_stale |= statement::changes_schema(text);
        if let Some(message) = result["error"].as_str() {
            return Err(ClientError::Shell(ShellError::Statement {
                message: message.to_owned(),
                excerpt: error_location::excerpt(text, message),
            }));
        }
        if let Some((name, _)) = wallaby_sql::pragma_assignment(text)
            && wallaby_sql::is_connection_pragma(&name)
        {
            self.pragmas.insert(name, json!(text));
        }
        self.print_rows(text, result)?;
        let changes = result["rows_affected"].as_u64().unwrap_or(0);
        self.changes += changes;
        if self.shows_changes {
            let total = self.changes;
            let text = format!("changes: {changes}   total_changes: {total}\n");
            self.output.write(&text)?;
        } else if !self.is_script()
            && let Some(effect) = statement::effect(text)
        {
            // With RETURNING, a result of `/db/request` has the rows instead of their number.
            let returned = result["values"].as_array().map_or(0, Vec::len);
            let count = changes.max(returned as u64);
            let noun = if count == 1 { "row" } else { "rows" };
            note(format!("{count} {noun} {effect}"));
        }
        Ok(())
    }
}

fn sets_secure_delete(text: &str) -> bool {
    wallaby_sql::pragma_assignment(text).is_some_and(|(name, _)| name == "secure_delete")
}

/// Removes the results of the `count` statements that the shell put before the user's.
fn without_first_results(mut response: Value, count: usize) -> Result<Value, ClientError> {
    if let Some(results) = response.get_mut("results").and_then(Value::as_array_mut)
        && let Some(failed) = results
            .drain(..count.min(results.len()))
            .find(|result| result["error"].is_string())
        && let Some(error) = failed["error"].as_str()
    {
        return Err(ClientError::Sql(error.to_owned()));
    }
    Ok(response)
}
