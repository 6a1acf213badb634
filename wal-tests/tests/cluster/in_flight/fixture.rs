//! Shared setup and assertions for the tests of in-flight proposals.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wallaby_host::HostConfig;
use wallaby_runtime::requests::{Level, RequestError, SqlResponse};
use wallaby_sql::{StatementResult, Value};

/// Sets an election timeout, and therefore a lease, long enough to execute a batch after the links
/// are cut, even on a busy machine. A leader without a lease appends nothing.
pub(crate) fn long_lease(options: &mut HostConfig) {
    options.database.election = Some(Duration::from_secs(2));
}

/// For tests in which the first leader must never be replaced.
pub(crate) fn no_elections(options: &mut HostConfig) {
    options.database.election = Some(Duration::from_secs(15));
}

/// Starts three nodes and creates a table with one row.
pub(crate) fn three_nodes(tune: impl Fn(&mut HostConfig)) -> InProcessCluster {
    let cluster = InProcessCluster::start(3, 0, tune);
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)"]);
    let _ = cluster.commit(leader, &["INSERT INTO t VALUES(1, 'old')"]);
    cluster
}

/// Returns the two nodes other than `node`.
pub(crate) fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

/// Counts the rows whose value is `v`.
pub(crate) fn count(database: &rusqlite::Connection, v: &str) -> i64 {
    let sql = "SELECT count(*) FROM t WHERE v = ?";
    database.query_row(sql, [v], |row| row.get(0)).unwrap()
}

/// Asserts that the request failed with an unknown outcome.
#[track_caller]
pub(crate) fn assert_unknown(outcome: Result<SqlResponse, RequestError>) {
    match outcome {
        Err(RequestError::Unknown(_)) => {}
        other => panic!("{other:?}"),
    }
}

/// Returns the values in the result of one statement, as text.
pub(crate) fn texts(response: &SqlResponse, statement: usize) -> Vec<String> {
    let StatementResult::Rows(rows) = &response.reply.outcomes[statement].result else {
        panic!("no rows: {response:?}");
    };
    let text = |value: &Value| match value {
        Value::Text(text) => String::from_utf8(text.clone()).unwrap(),
        other => format!("{other:?}"),
    };
    rows.values.to_vec().iter().flatten().map(text).collect()
}

/// Runs a linearizable read of one column.
#[track_caller]
pub(crate) fn read(cluster: &InProcessCluster, node: usize, sql: &str) -> Vec<String> {
    let response = cluster.query(node, Level::Linearizable, sql, WAIT_TIMEOUT);
    texts(&response.unwrap(), 0)
}
