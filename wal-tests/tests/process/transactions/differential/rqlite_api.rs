//! Requests of rqlite's API, which run on the oracle while they are being generated.
//!
//! Only their errors are compared, because the counters of this API differ from SQLite's.

use serde_json::{Value, json};
use wal_tests::hrana::Error;
use wal_tests::seed::Random;

use crate::transactions::client;
use crate::transactions::oracle::Oracle;

const NOT_RUN: &str = "not run, because an earlier error has rolled back its transaction; run the \
    whole transaction again";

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

    /// So does the client's own transaction, whose later statements fail.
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
                self.push_in_transaction("VACUUM");
            }
            self.push_in_transaction(sql);
        }
        self.push_in_transaction(end);
        if end == "ROLLBACK TO a" {
            self.push_in_transaction("ROLLBACK");
        }
    }

    fn push_in_transaction(&mut self, sql: &str) {
        if self.errors.iter().any(Option::is_some) {
            self.statements.push(sql.to_owned());
            self.errors.push(Some(NOT_RUN.to_owned()));
            return;
        }
        self.push(sql);
        if self.errors.iter().any(Option::is_some) {
            self.run("ROLLBACK");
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
