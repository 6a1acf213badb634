//! The tables and the transaction of pgbench's TPC-B-like benchmark.

use wal_tests::seed::Random;

use super::connection::Connection;
use super::hrana::{integer, statement};
use super::workload::{count, execute};
use crate::BoxError;

/// The number of accounts per branch. The number of branches is pgbench's scale factor.
pub const BRANCH_ACCOUNTS: u64 = 100_000;
const BRANCH_TELLERS: u64 = 10;

/// Creates the tables and adds the missing branches, with the contents that `pgbench -i` generates.
pub(super) async fn prepare(connection: &mut Connection, accounts: u64) -> Result<(), BoxError> {
    for table in [
        "accounts(aid INTEGER PRIMARY KEY, bid INTEGER, abalance INTEGER, filler TEXT)",
        "tellers(tid INTEGER PRIMARY KEY, bid INTEGER, tbalance INTEGER, filler TEXT)",
        "branches(bid INTEGER PRIMARY KEY, bbalance INTEGER, filler TEXT)",
        "history(tid INTEGER, bid INTEGER, aid INTEGER, delta INTEGER, mtime TEXT, filler TEXT)",
    ] {
        execute(
            connection,
            &format!("CREATE TABLE IF NOT EXISTS pgbench_{table}"),
        )
        .await?;
    }
    for branch in count(connection, "pgbench_branches").await? + 1..=branches(accounts) {
        for (table, rows, values) in [
            (
                "accounts",
                BRANCH_ACCOUNTS,
                format!("{branch}, 0, printf('%84s', '')"),
            ),
            ("tellers", BRANCH_TELLERS, format!("{branch}, 0, NULL")),
            ("branches", 1, "0, NULL".to_owned()),
        ] {
            let (first, last) = ((branch - 1) * rows + 1, branch * rows);
            let sql = format!(
                "INSERT OR IGNORE INTO pgbench_{table} WITH RECURSIVE s(i) AS (SELECT {first} \
                 UNION ALL SELECT i + 1 FROM s WHERE i < {last}) SELECT i, {values} FROM s"
            );
            execute(connection, &sql).await?;
        }
    }
    Ok(())
}

/// Generates the statements between BEGIN and COMMIT, as Hrana's JSON.
pub(super) fn statements(random: &mut Random, accounts: u64) -> [String; 5] {
    let [aid, tid, bid] = [BRANCH_ACCOUNTS, BRANCH_TELLERS, 1]
        .map(|rows| i128::from(1 + random.number_below(rows * branches(accounts))));
    let delta = i128::from(random.number_below(10_001)) - 5000;
    [
        statement(
            "UPDATE pgbench_accounts SET abalance = abalance + ? WHERE aid = ?",
            &[delta, aid].map(integer),
        ),
        statement(
            "SELECT abalance FROM pgbench_accounts WHERE aid = ?",
            &[integer(aid)],
        ),
        statement(
            "UPDATE pgbench_tellers SET tbalance = tbalance + ? WHERE tid = ?",
            &[delta, tid].map(integer),
        ),
        statement(
            "UPDATE pgbench_branches SET bbalance = bbalance + ? WHERE bid = ?",
            &[delta, bid].map(integer),
        ),
        statement(
            "INSERT INTO pgbench_history(tid, bid, aid, delta, mtime) \
             VALUES(?, ?, ?, ?, CURRENT_TIMESTAMP)",
            &[tid, bid, aid, delta].map(integer),
        ),
    ]
}

fn branches(accounts: u64) -> u64 {
    (accounts / BRANCH_ACCOUNTS).max(1)
}
