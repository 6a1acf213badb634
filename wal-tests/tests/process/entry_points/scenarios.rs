//! The scenarios. Each starts from the tables of [`RESET`].

pub(super) struct Scenario {
    pub(super) rule: &'static str,
    /// Runs after the reset, on rqlite's API.
    pub(super) setup: &'static str,
    pub(super) statements: &'static [&'static str],
    /// A part of the error that the client must see.
    pub(super) error: Option<&'static str>,
    pub(super) query: &'static str,
    pub(super) rows: &'static str,
    pub(super) has_quoted_strings: bool,
    /// Whether libSQL's clients get SQLite's behaviour instead.
    pub(super) differs_in_libsql: bool,
}

pub(super) const RESET: &str = "
    DROP VIEW IF EXISTS old; DROP TABLE IF EXISTS new;
    DROP TABLE IF EXISTS notes; DROP TABLE IF EXISTS users;
    CREATE TABLE users(id INTEGER PRIMARY KEY, email);
    CREATE TABLE notes(owner REFERENCES users ON DELETE CASCADE, body);
    INSERT INTO users VALUES(1, 'a'), (2, 'b'), (3, NULL);
    INSERT INTO notes VALUES(1, 'x'), (2, 'y');";

const COUNTS: &str = "SELECT (SELECT count(*) FROM users), (SELECT count(*) FROM notes)";
const LAST_BODY: &str = "SELECT body FROM notes ORDER BY rowid DESC LIMIT 1";

/// A scenario that succeeds, and changes no count.
const UNCHANGED: Scenario = Scenario {
    rule: "",
    setup: "",
    statements: &[],
    error: None,
    query: COUNTS,
    rows: "[[3,2]]",
    has_quoted_strings: false,
    differs_in_libsql: false,
};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: "nothing in a transaction builds on an error",
        statements: &[
            "BEGIN",
            "CREATE TABLE new(id INTEGER PRIMARY KEY, email NOT NULL)",
            "INSERT INTO new SELECT * FROM users",
            "DROP TABLE users",
            "ALTER TABLE new RENAME TO users",
            "COMMIT",
        ],
        error: Some("NOT NULL constraint failed"),
        ..UNCHANGED
    },
    Scenario {
        rule: "an outermost savepoint is a transaction",
        statements: &[
            "SAVEPOINT a",
            "DELETE FROM notes WHERE owner = 1",
            "SAVEPOINT b",
            "SELECT missing",
            "RELEASE b",
            "DELETE FROM notes",
            "RELEASE a",
        ],
        error: Some("no such column"),
        ..UNCHANGED
    },
    Scenario {
        rule: "nothing commits by itself after OR ROLLBACK",
        statements: &[
            "BEGIN",
            "INSERT OR ROLLBACK INTO users VALUES(1, 'c')",
            "DELETE FROM notes",
            "COMMIT",
        ],
        error: Some("UNIQUE constraint failed"),
        ..UNCHANGED
    },
    Scenario {
        rule: "a delete cascades",
        statements: &["DELETE FROM users WHERE id = 1"],
        rows: "[[2,1]]",
        ..UNCHANGED
    },
    Scenario {
        rule: "an orphan is rejected",
        statements: &["INSERT INTO notes VALUES(9, 'z')"],
        error: Some("FOREIGN KEY constraint failed"),
        ..UNCHANGED
    },
    Scenario {
        rule: "a rebuild keeps the rows of other tables",
        statements: &[
            "BEGIN",
            "CREATE TABLE new(id INTEGER PRIMARY KEY, email, name)",
            "INSERT INTO new SELECT *, NULL FROM users",
            "DROP TABLE users",
            "ALTER TABLE new RENAME TO users",
            "COMMIT",
        ],
        ..UNCHANGED
    },
    Scenario {
        rule: "DROP TABLE changes no other table",
        statements: &["PRAGMA foreign_keys=ON", "DROP TABLE users"],
        query: "SELECT count(*) FROM notes",
        rows: "[[2]]",
        ..UNCHANGED
    },
    Scenario {
        rule: "the pragma applies to its sender",
        statements: &[
            "PRAGMA foreign_keys=OFF",
            "REPLACE INTO users VALUES(1, 'c')",
        ],
        ..UNCHANGED
    },
    Scenario {
        rule: "the pragma works inside a transaction",
        statements: &[
            "BEGIN",
            "PRAGMA foreign_keys=OFF",
            "REPLACE INTO users VALUES(1, 'c')",
            "COMMIT",
        ],
        differs_in_libsql: true,
        ..UNCHANGED
    },
    Scenario {
        rule: "the pragma does not apply to another client",
        setup: "PRAGMA foreign_keys=OFF",
        statements: &["REPLACE INTO users VALUES(1, 'c')"],
        rows: "[[3,1]]",
        ..UNCHANGED
    },
    Scenario {
        rule: "a dump loads in any order",
        setup: "DROP TABLE notes; DROP TABLE users",
        statements: &[
            "PRAGMA foreign_keys=OFF",
            "BEGIN TRANSACTION",
            "CREATE TABLE notes(owner REFERENCES users, body)",
            "INSERT INTO notes VALUES(1, 'x')",
            "CREATE TABLE users(id INTEGER PRIMARY KEY)",
            "INSERT INTO users VALUES(1)",
            "COMMIT",
        ],
        rows: "[[1,1]]",
        ..UNCHANGED
    },
    Scenario {
        rule: "a mistyped column is an error",
        statements: &[r#"DELETE FROM users WHERE "emial" <> 'a'"#],
        error: Some("is the column's name mistyped?"),
        ..UNCHANGED
    },
    Scenario {
        rule: "values, views and triggers may have strings in double quotes",
        setup: r#"CREATE VIEW old AS SELECT "b" AS email;
            CREATE TRIGGER old AFTER DELETE ON users
            BEGIN INSERT INTO notes VALUES(1, "gone"); END"#,
        statements: &[
            r#"INSERT INTO notes VALUES(1, "fiona")"#,
            r#"DELETE FROM "users" WHERE "email" IN (SELECT "email" FROM "old")"#,
        ],
        query: "SELECT body FROM notes ORDER BY body",
        rows: r#"[["fiona"],["gone"],["x"]]"#,
        has_quoted_strings: true,
        ..UNCHANGED
    },
    Scenario {
        rule: "counters belong to their client",
        statements: &[
            "INSERT INTO users VALUES(7, 'c')",
            "UPDATE users SET email = email",
            "INSERT INTO notes VALUES(last_insert_rowid(), changes() || '/' || total_changes())",
        ],
        query: "SELECT * FROM notes WHERE owner > 2",
        rows: r#"[[7,"4/5"]]"#,
        ..UNCHANGED
    },
    Scenario {
        rule: "text arrives unchanged",
        statements: &["INSERT INTO notes VALUES(1, 'x''41''\r\n\u{e9}')"],
        query: LAST_BODY,
        rows: "[[\"x'41'\\r\\n\u{e9}\"]]",
        ..UNCHANGED
    },
    Scenario {
        rule: "a large integer arrives unchanged",
        statements: &["INSERT INTO notes VALUES(1, 9007199254740993)"],
        query: LAST_BODY,
        rows: "[[9007199254740993]]",
        ..UNCHANGED
    },
    Scenario {
        rule: "a long pattern leaves no half of a write",
        statements: &[
            "BEGIN",
            "DELETE FROM notes WHERE owner = 1 \
             OR body LIKE '%aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa%'",
            "COMMIT",
        ],
        rows: "[[3,1]]",
        ..UNCHANGED
    },
];
