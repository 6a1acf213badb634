//! A client connection and shared setup for the tests of interactive transactions.

use std::time::Duration;

use tokio::task::JoinHandle;
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT, session_request, step};
use wallaby_host::HostConfig;
use wallaby_runtime::requests::session::Session;
use wallaby_sql::{ErrorCode, StepOutcome, Value};

pub(crate) use crate::in_flight::fixture::others;

pub(crate) const READ: &str = "SELECT n FROM t ORDER BY rowid";

/// The integers that a statement returned, or its error. SQLite's codes are primary result codes.
pub(crate) type Outcome = Result<Vec<i64>, ErrorCode>;

/// A statement in progress.
pub(crate) type Pending = JoinHandle<(Session, StepOutcome)>;

/// Starts three nodes and creates an empty table. Also returns the leader.
pub(crate) fn start(tune: impl Fn(&mut HostConfig)) -> (InProcessCluster, usize) {
    let cluster = InProcessCluster::start(3, 0, tune);
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(n INTEGER)"]);
    cluster.wait_converged();
    (cluster, leader)
}

/// For tests in which only the event under test may end a transaction.
pub(crate) fn no_idle_timeout(options: &mut HostConfig) {
    options.database.transactions.idle_timeout = WAIT_TIMEOUT * 100;
}

/// Asserts that all running nodes are identical and have these rows.
#[track_caller]
pub(crate) fn assert_rows(cluster: &InProcessCluster, expected: &[i64]) {
    let database = cluster.assert_identical();
    let mut select = database.prepare(READ).unwrap();
    let rows = select.query_map([], |row| row.get::<_, i64>(0)).unwrap();
    assert_eq!(rows.map(Result::unwrap).collect::<Vec<_>>(), expected);
}

/// Waits until a node has these numbers of writing, reading and waiting transactions.
#[track_caller]
pub(crate) fn wait_transactions(cluster: &InProcessCluster, node: usize, expected: [usize; 3]) {
    cluster.wait("the number of transactions", |cluster| {
        let stats = cluster.node(node).monitor().transaction_stats();
        match [stats.writing, stats.reading, stats.waiting] {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?} instead of {expected:?}")),
        }
    });
}

/// A client that sends one statement per request.
#[derive(Clone, Default)]
pub(crate) struct Connection(Session);

impl Connection {
    /// Opens a transaction with this statement.
    #[track_caller]
    pub(crate) fn begin(cluster: &InProcessCluster, node: usize, sql: &str) -> Self {
        let mut client = Self::default();
        client.must(cluster, node, sql);
        client
    }

    /// Opens a concurrent transaction, and runs `sql` in it.
    #[track_caller]
    pub(crate) fn concurrent(cluster: &InProcessCluster, node: usize, sql: &str) -> Self {
        let mut client = Self::begin(cluster, node, "BEGIN CONCURRENT");
        client.must(cluster, node, sql);
        client
    }

    /// Opens a transaction and inserts `n`.
    #[track_caller]
    pub(crate) fn writing(cluster: &InProcessCluster, node: usize, n: i64) -> Self {
        let mut client = Self::begin(cluster, node, "BEGIN");
        client.must(cluster, node, &format!("INSERT INTO t(n) VALUES({n})"));
        client
    }

    pub(crate) fn is_autocommit(&self) -> bool {
        self.0.is_autocommit()
    }

    /// Runs a statement that must succeed.
    #[track_caller]
    pub(crate) fn must(&mut self, cluster: &InProcessCluster, node: usize, sql: &str) {
        let outcome = self.run(cluster, node, sql);
        assert!(outcome.is_ok(), "{sql}: {outcome:?}");
    }

    pub(crate) fn run(&mut self, cluster: &InProcessCluster, node: usize, sql: &str) -> Outcome {
        self.receive(cluster, self.send(cluster, node, sql))
    }

    pub(crate) fn send(&self, cluster: &InProcessCluster, node: usize, sql: &str) -> Pending {
        self.send_within(cluster, node, sql, WAIT_TIMEOUT)
    }

    pub(crate) fn send_within(
        &self,
        cluster: &InProcessCluster,
        node: usize,
        sql: &str,
        timeout: Duration,
    ) -> Pending {
        let request = session_request(self.0.clone(), vec![step(sql)], timeout);
        cluster.at(node, |node| async move {
            let response = tokio::time::timeout(WAIT_TIMEOUT * 2, node.run_session(request)).await;
            let mut response = response.expect("the request outlived its timeout").unwrap();
            (response.session, response.results.remove(0).outcome)
        })
    }

    pub(crate) fn receive(&mut self, cluster: &InProcessCluster, pending: Pending) -> Outcome {
        let (session, outcome) = cluster.join(pending);
        self.0 = session;
        let integer = |value: &Value| match value {
            Value::Integer(n) => *n,
            other => panic!("not an integer: {other:?}"),
        };
        match outcome {
            StepOutcome::Executed(done) => {
                Ok(done.rows.to_vec().iter().flatten().map(integer).collect())
            }
            StepOutcome::Failed(error) => {
                println!("the statement failed: {error}");
                Err(match error.code {
                    ErrorCode::Sqlite(extended) => ErrorCode::Sqlite(extended & 0xff),
                    code => code,
                })
            }
            other => panic!("{other:?}"),
        }
    }
}
