//! Random sessions return exactly what plain SQLite returns, however they are split into requests
//! and whichever nodes receive them.
//!
//! `WAL_REQUESTS=20000` sets the number of requests.

mod failures;
mod feed;
mod rqlite_api;

use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use serde_json::{Value, json};
use wal_tests::client::Outcome;
use wal_tests::cluster::ProcessCluster;
use wal_tests::hrana::{self, Stream};
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};

use super::oracle::{Oracle, comparable, observed};
use super::{Connection, client, rqlite, start, workload};

/// A client's stream, and the SQLite connection that models it.
struct Session {
    stream: Stream,
    oracle: Oracle,
}

/// An element of a pipeline, with the response that the oracle predicts.
type Exchange = (Value, Value);

impl Session {
    fn open(path: &Path) -> Self {
        Self {
            stream: Stream::new(),
            oracle: Oracle::open(path),
        }
    }

    /// Generates a pipeline and runs it on the oracle.
    fn pipeline(&self, random: &mut Random) -> Vec<Exchange> {
        self.oracle.begin_request();
        let length = random.pick(&[1, 1, 1, 2, 3, 8]);
        (0..length).map(|_| self.exchange(random)).collect()
    }

    fn exchange(&self, random: &mut Random) -> Exchange {
        let is_autocommit = self.oracle.is_autocommit();
        match random.below(100) {
            0..10 => (json!({"type": "get_autocommit"}), json!(is_autocommit)),
            10..16 => {
                // Compiling a pragma can apply it, so SQLite is no model for describing one.
                let sql = workload::data_statement(random).replace("PRAGMA", "SELECT");
                let expected = self.oracle.describe(&sql);
                (json!({"type": "describe", "sql": sql}), expected)
            }
            16..21 => self.sequence(random),
            21..31 => self.random_batch(random),
            31..43 if is_autocommit => self.atomic_batch(random),
            _ => self.execute(&workload::statement(random, &self.oracle)),
        }
    }

    fn execute(&self, sql: &str) -> Exchange {
        let expected = comparable(self.oracle.execute(sql));
        (hrana::execute_request(sql, &[]), expected)
    }

    /// A script, which stops at its first error.
    fn sequence(&self, random: &mut Random) -> Exchange {
        let (mut script, mut expected) = (String::new(), Value::Null);
        for _ in 0..=random.below(4) {
            let sql = workload::statement(random, &self.oracle);
            if expected.is_null()
                && let Err(error) = self.oracle.execute(&sql)
            {
                expected = comparable(Err(error));
            }
            script.push_str(&format!("{sql};\n"));
        }
        (json!({"type": "sequence", "sql": script}), expected)
    }

    fn random_batch(&self, random: &mut Random) -> Exchange {
        let mut batch = Batch::new(&self.oracle);
        for _ in 0..=random.below(8) {
            let condition = random.chance(50).then(|| batch.random_condition(random));
            let sql = workload::statement(random, &self.oracle);
            batch.push(condition, &sql);
        }
        batch.finish()
    }

    /// A whole transaction, in the form that libSQL's clients send. Some ignore errors instead.
    fn atomic_batch(&self, random: &mut Random) -> Exchange {
        let mut batch = Batch::new(&self.oracle);
        let stops_at_error = random.chance(50);
        batch.push(None, &workload::start(random));
        for _ in 0..random.below(6) {
            let condition = stops_at_error.then(|| batch.previous_succeeded());
            let sql = workload::statement(random, &self.oracle);
            batch.push(condition, &sql);
        }
        batch.push(stops_at_error.then(|| batch.previous_succeeded()), "COMMIT");
        batch.push(Some(not(&batch.previous_succeeded())), "ROLLBACK");
        batch.finish()
    }

    /// Commits with a temporary object that would be lost. Nothing may remain of the transaction.
    fn lose_temporary_object(&mut self, address: &str) {
        for sql in ["COMMIT", "DELETE FROM checked"] {
            let error = self.stream.execute(address, sql).unwrap_err();
            assert_eq!(error.code(), Some("TEMPORARY_OBJECT_LOST"), "{error:?}");
        }
        self.oracle.execute("ROLLBACK").unwrap();
    }

    /// Sends a pipeline and compares the responses with the oracle's.
    fn check(&mut self, address: &str, pipeline: Vec<Exchange>) {
        let (requests, expected): (Vec<Value>, Vec<Value>) = pipeline.into_iter().unzip();
        let responses = self.stream.pipeline(address, &requests).unwrap();
        for ((request, expected), response) in requests.iter().zip(expected).zip(responses) {
            let observed = observed(response);
            println!("  {request}\n    {observed}");
            assert!(observed == expected, "SQLite returns\n    {expected}");
        }
    }

    /// Reads the whole database, and compares it with the oracle's.
    fn check_content(&mut self, address: &str) {
        let queries = self.oracle.content_queries();
        let queries: Vec<&str> = queries.iter().map(String::as_str).collect();
        let results = self.stream.execute_all(address, &queries).unwrap();
        for (sql, result) in queries.into_iter().zip(results) {
            let [observed, expected] = [result, self.oracle.execute(sql)].map(comparable);
            let is_equal = observed == expected;
            assert!(
                is_equal,
                "{sql}\n    {observed}\nSQLite has\n    {expected}"
            );
        }
    }
}

/// A condition in the protocol's form, and its value according to the oracle.
type Condition = (Value, bool);

fn not((condition, holds): &Condition) -> Condition {
    (json!({"type": "not", "cond": condition}), !holds)
}

/// A batch that runs on the oracle while it is being generated.
struct Batch<'a> {
    oracle: &'a Oracle,
    steps: Vec<Value>,
    /// Null for a skipped step.
    results: Vec<Value>,
}

impl<'a> Batch<'a> {
    fn new(oracle: &'a Oracle) -> Self {
        Self {
            oracle,
            steps: Vec::new(),
            results: Vec::new(),
        }
    }

    fn push(&mut self, condition: Option<Condition>, sql: &str) {
        let (condition, holds) = condition.unwrap_or((Value::Null, true));
        let step = json!({"condition": condition, "stmt": hrana::statement(sql, &[])});
        self.steps.push(step);
        let result = holds.then(|| comparable(self.oracle.execute(sql)));
        self.results.push(json!(result));
    }

    fn succeeded(&self, step: usize) -> Condition {
        let holds = self.results[step]["rows"].is_array();
        (json!({"type": "ok", "step": step}), holds)
    }

    fn previous_succeeded(&self) -> Condition {
        self.succeeded(self.steps.len() - 1)
    }

    fn random_condition(&self, random: &mut Random) -> Condition {
        let earlier = self.steps.len();
        match random.below(8) {
            0..3 if earlier > 0 => self.succeeded(random.below(earlier)),
            3 if earlier > 0 => {
                let step = random.below(earlier);
                let holds = self.results[step]["code"].is_string();
                (json!({"type": "error", "step": step}), holds)
            }
            4 => not(&self.random_condition(random)),
            5 => {
                let [(left, a), (right, b)] = [(); 2].map(|()| self.random_condition(random));
                let (operator, holds) = random.pick(&[("and", a && b), ("or", a || b)]);
                (json!({"type": operator, "conds": [left, right]}), holds)
            }
            _ => (
                json!({"type": "is_autocommit"}),
                self.oracle.is_autocommit(),
            ),
        }
    }

    fn finish(self) -> Exchange {
        let request = json!({"type": "batch", "batch": {"steps": self.steps}});
        (request, json!(self.results))
    }
}

/// SQLite opens no statement journal for this statement.
const FAILS_AT_SECOND_ROW: &str =
    "INSERT OR IGNORE INTO unrelated(rowid, v) VALUES(NULL, 0), ('row', 0)";

/// Writes to an unrelated table once per signal, and returns the number of rows that it added.
///
/// These writes share batches with the sessions' requests. They change the writer's settings and
/// counters, and their rollbacks force the rest of a batch to run again.
fn unrelated_writer(addresses: &[String], signals: Receiver<()>, mut random: Random) -> i64 {
    let client = client();
    let mut added = 0;
    for () in signals {
        let (sql, rows) = random.pick(&[
            ("INSERT INTO unrelated VALUES(0), (0)", 2),
            ("INSERT OR FAIL INTO unrelated VALUES(0), (NULL)", 1),
            ("INSERT OR ROLLBACK INTO unrelated VALUES(0), (NULL)", 0),
            (FAILS_AT_SECOND_ROW, 0),
            ("PRAGMA recursive_triggers = ON", 0),
            ("CREATE TEMP TABLE scratch(other)", 0),
        ]);
        let address = &addresses[random.below(addresses.len())];
        if random.chance(50) {
            let outcome = client.execute_sql(address, sql);
            assert!(matches!(outcome, Outcome::Completed(_)), "{outcome:?}");
        } else if let Err(error) = Stream::new().execute(address, sql) {
            let is_expected = matches!(error.code(), Some("SQLITE_CONSTRAINT" | "SQLITE_MISMATCH"));
            assert!(is_expected, "{sql}: {error:?}");
        }
        added += rows;
    }
    added
}

/// Runs three sessions, which take turns between transactions. Calls `signal` before each request.
fn run_sessions(cluster: &ProcessCluster, path: &Path, random: &mut Random, signal: impl Fn()) {
    let requests = requests();
    let mut sessions = [(); 3].map(|()| Session::open(path));
    let schema = workload::schema(random);
    let schema = schema.iter().map(|sql| sessions[0].execute(sql)).collect();
    sessions[0].check(cluster.address(0), schema);
    let mut current = 0;
    for number in 1..=requests {
        if sessions[current].oracle.is_autocommit() && random.chance(30) {
            current = random.below(sessions.len());
        }
        let session = &mut sessions[current];
        let mut pipeline = session.pipeline(random);
        let closes = number == requests || random.chance(3);
        let mut close = Vec::from_iter(closes.then(|| (json!({"type": "close"}), Value::Null)));
        // Unlike SQLite, the server rejects a pragma whose own request would discard it.
        let has_pragma = |(request, _): &Exchange| request.to_string().contains("PRAGMA");
        if !pipeline.iter().any(has_pragma) {
            pipeline.append(&mut close);
        }
        let node = random.below(cluster.size());
        println!("request {number}: session {current}, node {node}");
        signal();
        session.check(cluster.address(node), pipeline);
        if !close.is_empty() {
            session.check(cluster.address(node), close);
        }
        if closes {
            // This fails if no transaction is open.
            let _ = session.oracle.execute("ROLLBACK");
            *session = Session::open(path);
        } else if session.oracle.required_drop().is_some()
            && !session.oracle.violates_foreign_keys()
            && random.chance(15)
        {
            session.lose_temporary_object(cluster.address(random.below(cluster.size())));
            *session = Session::open(path);
        }
    }
}

/// The size of a test.
fn requests() -> usize {
    std::env::var("WAL_REQUESTS").map_or(300, |count| count.parse().unwrap())
}

#[test]
fn random_sessions_match_sqlite() {
    let mut random = Random::new(seed());
    let mut cluster = start(3, &[]);
    let table = "CREATE TABLE unrelated(v NOT NULL)";
    rqlite(&cluster, 0, "/db/execute", &[table]);
    let dir = scratch::in_memory();
    let path = dir.path().join("oracle.db");
    let (mut senders, mut writers) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        let (sender, signals) = sync_channel(1);
        let (addresses, random) = (cluster.addresses(), random.fork());
        senders.push(sender);
        writers.push(thread::spawn(move || {
            unrelated_writer(&addresses, signals, random)
        }));
    }
    run_sessions(&cluster, &path, &mut random, move || {
        for sender in &senders {
            // A writer that is still waiting for the lock skips its turn.
            let _ = sender.try_send(());
        }
    });
    let added: i64 = writers.into_iter().map(|it| it.join().unwrap()).sum();
    for address in cluster.addresses() {
        Session::open(&path).check_content(&address);
    }
    let mut connection = Connection::new(&cluster, 0);
    let count = connection.rows("SELECT count(*) FROM unrelated");
    assert_eq!(count, json!([[added]]));
    connection.run(&workload::CLEANUP);
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}
