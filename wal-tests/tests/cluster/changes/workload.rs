//! Clients that keep changing rows and the schema. Their outcomes do not matter, because the feed
//! is compared with the database itself.

use std::time::Duration;

use wal_tests::in_process::{Incarnation, SharedNode, current, session_request, step};
use wal_tests::seed::Random;
use wallaby_runtime::requests::SqlRequest;
use wallaby_runtime::requests::session::Session;
use wallaby_sql::{RequestKind, RqliteProgram};

pub(super) const SCHEMA: [&str; 11] = [
    "PRAGMA foreign_keys = ON",
    "CREATE TABLE counter(id INTEGER PRIMARY KEY, n)",
    "INSERT INTO counter VALUES(1, 0)",
    "CREATE TABLE item(id INTEGER PRIMARY KEY, code UNIQUE, price REAL, v)",
    "CREATE TABLE part(item REFERENCES item ON DELETE CASCADE ON UPDATE CASCADE, n, v, \
     PRIMARY KEY(item, n)) WITHOUT ROWID",
    // VACUUM changes the rowids of this table.
    "CREATE TABLE heap(n, v)",
    "CREATE TRIGGER audit AFTER DELETE ON item BEGIN INSERT INTO heap VALUES(old.id, old.v); END",
    "CREATE TABLE hot(id INTEGER PRIMARY KEY, v)",
    "CREATE TABLE big(id INTEGER PRIMARY KEY, v)",
    "CREATE TABLE extra0(id INTEGER PRIMARY KEY, v)",
    "CREATE TABLE imported(id INTEGER PRIMARY KEY, v)",
];

/// Part of every transaction, so that the next before-image reveals a lost or repeated one.
pub(super) const COUNT: &str = "UPDATE counter SET n = n + 1";

/// Changes so many pages that the transaction is replicated in chunks.
pub(super) const MANY_PAGES: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20) \
     REPLACE INTO big SELECT i, randomblob(8000) FROM n";

/// Changes the rows of a few pages so often that most chunks contain no page.
pub(super) const MANY_ROWS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 600) \
     INSERT INTO hot SELECT i % 10, randomblob(500) FROM n WHERE true \
     ON CONFLICT DO UPDATE SET v = excluded.v";

const TIMEOUT: Duration = Duration::from_secs(2);

fn row_statement(random: &mut Random) -> String {
    let [a, b, c] = [(); 3].map(|()| random.below(100));
    let v = random.pick(&[
        "NULL",
        "random()",
        "random() / 7.0",
        "hex(randomblob(20))",
        "randomblob(300)",
    ]);
    let extra = random.below(3);
    match random.below(14) {
        0 | 1 => format!("INSERT INTO item VALUES({a}, {b}, {c}, {v}), ({b}, {c}, 0.5, {v})"),
        2 => format!("INSERT OR FAIL INTO item VALUES({a}, {b}, 1, {v}), ({c}, {a}, 2, {v})"),
        3 => format!("REPLACE INTO item VALUES({a}, {b}, {c}, {v})"),
        4 => format!("UPDATE item SET v = {v}, price = price + 1 WHERE id % 10 = {a} % 10"),
        5 => format!("UPDATE item SET id = {b} WHERE id = {a}"),
        6 => format!("DELETE FROM item WHERE id BETWEEN {a} AND {a} + 3"),
        7 | 8 => format!(
            "INSERT INTO part SELECT id, {b} % 4, {v} FROM item WHERE id % 10 = {a} % 10 \
             ON CONFLICT DO UPDATE SET v = excluded.v"
        ),
        9 => format!("INSERT INTO heap VALUES({a}, {v}), ({b}, {v}), ({c}, {v})"),
        10 => format!("DELETE FROM heap WHERE n % 10 = {a} % 10"),
        11 => format!("UPDATE heap SET v = {v} WHERE n % 20 = {a} % 20"),
        12 => format!("REPLACE INTO extra{extra}(id, v) VALUES({a}, {v}), ({b}, {v})"),
        _ => format!("UPDATE extra{extra} SET v = {v} WHERE id < {a}"),
    }
}

fn schema_statement(random: &mut Random) -> String {
    let [a, b] = [(); 2].map(|()| random.below(3));
    match random.below(10) {
        0 | 1 => format!("CREATE TABLE extra{a}(id INTEGER PRIMARY KEY, v)"),
        2 => format!("DROP TABLE extra{a}"),
        3 => format!("ALTER TABLE extra{a} RENAME TO extra{b}"),
        4 | 5 => format!("ALTER TABLE extra{a} ADD COLUMN c{b} DEFAULT {b}"),
        6 => format!("ALTER TABLE extra{a} DROP COLUMN c{b}"),
        7 => format!("CREATE INDEX index{b} ON extra{a}(v)"),
        8 => "CREATE TABLE summary AS SELECT id, price FROM item".to_owned(),
        _ => "DROP TABLE summary".to_owned(),
    }
}

fn statements(random: &mut Random) -> Vec<String> {
    let count = 1 + random.below(3);
    let statement = |_| match random.below(100) {
        0 => random.pick(&[MANY_PAGES, MANY_ROWS]).to_owned(),
        1..=10 => schema_statement(random),
        _ => row_statement(random),
    };
    std::iter::once(COUNT.to_owned())
        .chain((0..count).map(statement))
        .collect()
}

async fn execute(node: &Incarnation, random: &mut Random) {
    let sql = statements(random);
    let program = RqliteProgram {
        transaction: random.chance(50),
        ..RqliteProgram::of_sql(RequestKind::Execute, sql)
    };
    let write = SqlRequest::new(program.into(), TIMEOUT);
    let pending = node.run(|node| async move { node.run(write).await });
    // A paused or killed node never replies.
    if let Ok(outcome) = tokio::time::timeout(TIMEOUT * 2, pending).await {
        drop(outcome.unwrap());
    }
}

/// Runs an interactive transaction with a savepoint, one statement per request.
async fn interact(node: &Incarnation, random: &mut Random) -> Option<()> {
    let mut script = vec![random.pick(&["BEGIN", "BEGIN CONCURRENT"]).to_owned()];
    script.extend(statements(random));
    script.push("SAVEPOINT part".to_owned());
    script.extend(statements(random));
    script.push(
        random
            .pick(&["ROLLBACK TO part", "RELEASE part"])
            .to_owned(),
    );
    script.push(row_statement(random));
    script.push(
        random
            .pick(&["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"])
            .to_owned(),
    );
    let mut session = Session::default();
    for sql in script {
        let request = session_request(session, vec![step(&sql)], TIMEOUT);
        let pending =
            node.run(|node| async move { node.run_session(request).await.map(|it| it.session) });
        session = tokio::time::timeout(TIMEOUT * 2, pending)
            .await
            .ok()?
            .unwrap()
            .ok()?;
        if !session.is_writing() && !sql.starts_with("BEGIN") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(random.number_below(10))).await;
    }
    Some(())
}

/// Writes through random nodes until the task is aborted.
pub(super) async fn write(nodes: Vec<SharedNode>, mut random: Random) {
    loop {
        if let Some(node) = current(&nodes[random.below(nodes.len())]) {
            if random.chance(20) {
                interact(&node, &mut random).await;
            } else {
                execute(&node, &mut random).await;
            }
        }
        // Execution takes no simulated time, so the pause is what limits the write rate.
        tokio::time::sleep(Duration::from_millis(random.number_below(400))).await;
    }
}
