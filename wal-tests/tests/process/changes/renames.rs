//! Tables that are renamed or dropped, as a filtered feed and a filtered webhook report them.

use serde_json::{Value, json};
use wal_tests::process;
use wal_tests::webhook::{Mode, Receiver};

use super::{position, read, write};

/// A transaction, its events in the feed of `k` and `q"x`, and its reset for the webhook of both.
type Case = (
    &'static [&'static str],
    &'static [&'static str],
    &'static str,
);

const CASES: [Case; 15] = [
    (
        &[
            "CREATE TABLE k(id INTEGER PRIMARY KEY, rename)",
            "CREATE TABLE child(id REFERENCES k)",
            "INSERT INTO k VALUES(1, 1)",
        ],
        &["ddl", "c"],
        "",
    ),
    // The usual rebuild.
    (
        &[
            "CREATE TABLE new_k(id INTEGER PRIMARY KEY, rename)",
            "INSERT INTO new_k SELECT id, 2 FROM k",
            "DROP TABLE k",
            "ALTER TABLE new_k RENAME TO k",
            "INSERT INTO k VALUES(2, 2)",
        ],
        &["ddl", "rename k", "c"],
        "drop k",
    ),
    (&["ALTER TABLE k RENAME rename TO v"], &["ddl"], ""),
    // The tables that refer to a renamed one keep their rows.
    (&["ALTER TABLE k ADD other REFERENCES child"], &["ddl"], ""),
    (&["ALTER TABLE child RENAME TO rename"], &["ddl"], ""),
    // A swap.
    (
        &[
            "ALTER TABLE k RENAME TO swapped",
            "ALTER TABLE rename RENAME TO k",
            "ALTER TABLE swapped RENAME TO rename",
        ],
        &["ddl", "rename k", "ddl"],
        "rename k",
    ),
    (
        &["CREATE TRIGGER g AFTER DELETE ON K BEGIN SELECT 1; END"],
        &["ddl"],
        "",
    ),
    // Out of the filter, and back in a later transaction.
    (&["ALTER TABLE K RENAME TO away"], &["ddl"], "rename k"),
    (&["INSERT INTO away VALUES(NULL)"], &[], ""),
    (
        &["/* back */ alter table \"main\" . [AWAY] rename to 'k';"],
        &["rename k"],
        "rename k",
    ),
    // Within the filter.
    (
        &["ALTER TABLE k RENAME TO \"q\"\"x\""],
        &["ddl"],
        "rename k q\"x",
    ),
    (
        &[
            "SAVEPOINT s",
            "ALTER TABLE rename RENAME TO k",
            "ROLLBACK TO s",
            "RELEASE s",
            "DROP TABLE rename",
        ],
        &[],
        "",
    ),
    (&["DROP TABLE `q\"x`"], &["ddl"], "drop q\"x"),
    (
        &[
            "CREATE VIRTUAL TABLE f USING fts5(v)",
            "ALTER TABLE f RENAME TO k",
        ],
        &["rename k"],
        "rename k",
    ),
    (
        &[
            "CREATE TABLE last AS SELECT 1",
            "ALTER TABLE last RENAME TO \"q\"\"x\"",
        ],
        &["rename q\"x"],
        "rename q\"x",
    ),
];

/// The reason of a reset, followed by its tables.
fn reset(reason: &Value, tables: &Value) -> String {
    let words = [reason].into_iter().chain(tables.as_array().unwrap());
    let words: Vec<_> = words.map(|word| word.as_str().unwrap()).collect();
    words.join(" ")
}

fn summary(event: &Value) -> String {
    match event["op"].as_str().unwrap() {
        "reset" => reset(&event["reason"], &event["tables"]),
        op => op.to_owned(),
    }
}

#[test]
fn renamed_and_dropped_tables_leave_no_silent_gap() {
    let receiver = Receiver::start(Mode::Up, None);
    let config = json!({ "table_filter": "^(k|q\"x)$" });
    let mut cluster = crate::webhook::start(1, &receiver, &config, &[]);
    let (_, mut from) = read(&mut cluster, 0, "from=now");
    for (statements, expected, _) in CASES {
        write(&mut cluster, statements);
        let (all, end) = read(&mut cluster, 0, &format!("from={from}"));
        assert!(all.iter().all(|it| it["op"] != "reset"), "{all:?}");
        // A consumer that resumes after any event gets exactly the remaining ones.
        for consumed in 0..=expected.len() {
            let query = format!("from={from}&tables=K,q%22x&allow_missing");
            let (events, _) = read(&mut cluster, 0, &query);
            let found: Vec<_> = events.iter().map(summary).collect();
            assert_eq!(found, expected[consumed..], "{statements:?}");
            from = events.first().map_or(&*end, position).to_owned();
        }
    }
    let expected = CASES.iter().map(|it| it.2).filter(|it| !it.is_empty());
    let expected: Vec<_> = expected.collect();
    write(&mut cluster, &["INSERT INTO \"q\"\"x\"(rowid) VALUES(99)"]);
    cluster.wait("delivery", |_| receiver.has_reached(99));
    let messages = receiver.messages();
    let resets = messages.iter().filter(|it| it["reset"].is_string());
    let resets: Vec<_> = resets
        .map(|it| reset(&it["reset"], &it["tables"]))
        .collect();
    assert_eq!(resets, expected);

    // `k` is now a virtual table.
    let host = cluster.address(0);
    let output = process::run(&["changes", "-tables", "k", "-allow-missing", "-host", host]);
    let output = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.matches(" RESET k (rename)\n").count(), 4, "{output}");
}
