//! Requests of rqlite's API, which run on the oracle while they are being generated.
//!
//! Only their errors are compared, because all clients of this API share the change counters.

use serde_json::{Value, json};
use wal_tests::hrana::Error;
use wal_tests::seed::Random;

use crate::transactions::client;
use crate::transactions::oracle::Oracle;

/// The server's error for COMMIT or ROLLBACK outside a transaction.
const NO_TRANSACTION: &str = "explicit transactions cannot span requests: send BEGIN and COMMIT \
    within one request, or use the `transaction` parameter; for interactive transactions, use a \
    libSQL client (wallaby help transactions)";

/// A request, and the errors that the oracle predicts.
pub(super) struct Request<'a> {
    oracle: &'a Oracle,
    path: String,
    statements: Vec<String>,
    /// The error of each statement that runs.
    errors: Vec<Option<String>>,
    /// The error of the whole request.
    error: Option<String>,
}

impl<'a> Request<'a> {
    /// Puts statements into a random kind of request.
    pub(super) fn random(oracle: &'a Oracle, random: &mut Random, statements: &[String]) -> Self {
        let mut request = Self {
            oracle,
            path: random.pick(&["/db/execute?", "/db/request?"]).to_owned(),
            statements: Vec::new(),
            errors: Vec::new(),
            error: None,
        };
        match random.below(100) {
            0..15 => {
                request.push_transaction(statements);
                return request;
            }
            15..45 => request.push_explicit_transaction(random, statements),
            _ => statements.iter().for_each(|sql| request.push(sql)),
        }
        if random.chance(25) {
            request.queue();
        }
        request
    }

    fn push(&mut self, sql: &str) {
        self.statements.push(sql.to_owned());
        self.errors.push(self.run(sql));
    }

    /// The parameter `transaction` rolls back at the first error.
    fn push_transaction(&mut self, statements: &[String]) {
        self.path.push_str("transaction");
        self.run("BEGIN");
        for sql in statements {
            if self.errors.iter().all(Option::is_none) {
                self.errors.push(self.run(sql));
            }
            self.statements.push(sql.clone());
        }
        if self.errors.iter().all(Option::is_none) {
            self.error = self.run("COMMIT");
        }
        if self.error.is_some() {
            self.errors.clear();
        }
        // This fails if the transaction has ended.
        self.run("ROLLBACK");
    }

    /// The client's own transaction continues after an error.
    fn push_explicit_transaction(&mut self, random: &mut Random, statements: &[String]) {
        let (start, end) = random.pick(&[
            ("BEGIN", "COMMIT"),
            ("BEGIN IMMEDIATE", "COMMIT"),
            ("BEGIN", "ROLLBACK"),
            ("SAVEPOINT a", "RELEASE a"),
            ("SAVEPOINT a", "ROLLBACK TO a"),
        ]);
        self.push(start);
        for sql in statements {
            if random.chance(10) {
                self.push("VACUUM");
            }
            self.push(sql);
        }
        self.push(end);
        if !self.oracle.is_autocommit() {
            self.push("ROLLBACK");
        }
    }

    /// The queue reports only the number of errors, and the first of them.
    fn queue(&mut self) {
        "/db/execute?queue&wait".clone_into(&mut self.path);
        let errors: Vec<String> = self.errors.drain(..).flatten().collect();
        let (failed, all) = (errors.len(), self.statements.len());
        let summary = |first| format!("{failed} of {all} statements failed: {first}");
        self.error = errors.first().map(summary);
    }

    /// Runs a statement on the oracle, and returns its error.
    fn run(&self, sql: &str) -> Option<String> {
        match self.oracle.execute(sql).err()? {
            Error::Step { message, .. } if message.ends_with("no transaction is active") => {
                Some(NO_TRANSACTION.to_owned())
            }
            Error::Step { message, .. } => Some(message),
            other => panic!("{other:?}"),
        }
    }

    /// Sends the request, and compares its errors with the oracle's.
    pub(super) fn check(self, address: &str) {
        let (path, body) = (format!("{}&timeout=80s", self.path), json!(self.statements));
        println!("  {path} {body}");
        let response = client().send("POST", address, &path, &[], &body);
        let response = response.unwrap().expect_json();
        println!("    {response}");
        let results = response["results"].as_array().into_iter().flatten();
        let errors: Vec<&Value> = results.map(|result| &result["error"]).collect();
        let observed = json!({"errors": errors, "error": response["error"]});
        let expected = json!({"errors": self.errors, "error": self.error});
        assert!(observed == expected, "SQLite returns\n    {expected}");
    }
}
