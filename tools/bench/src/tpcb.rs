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
    transaction(random, accounts).map(|(sql, arguments)| {
        statement(sql, &arguments.into_iter().map(integer).collect::<Vec<_>>())
    })
}

/// Generates the statements between BEGIN and COMMIT, each with its arguments.
pub(super) fn transaction(random: &mut Random, accounts: u64) -> [(&'static str, Vec<i64>); 5] {
    let [aid, tid, bid] = [BRANCH_ACCOUNTS, BRANCH_TELLERS, 1]
        .map(|rows| 1 + random.number_below(rows * branches(accounts)).cast_signed());
    let delta = random.number_below(10_001).cast_signed() - 5000;
    [
        (
            "UPDATE pgbench_accounts SET abalance = abalance + ? WHERE aid = ?",
            vec![delta, aid],
        ),
        (
            "SELECT abalance FROM pgbench_accounts WHERE aid = ?",
            vec![aid],
        ),
        (
            "UPDATE pgbench_tellers SET tbalance = tbalance + ? WHERE tid = ?",
            vec![delta, tid],
        ),
        (
            "UPDATE pgbench_branches SET bbalance = bbalance + ? WHERE bid = ?",
            vec![delta, bid],
        ),
        (
            "INSERT INTO pgbench_history(tid, bid, aid, delta, mtime) \
             VALUES(?, ?, ?, ?, CURRENT_TIMESTAMP)",
            vec![tid, bid, aid, delta],
        ),
    ]
}

fn branches(accounts: u64) -> u64 {
    (accounts / BRANCH_ACCOUNTS).max(1)
}
