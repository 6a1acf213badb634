//! SQL text without its values.

use wallaby_sql::{normalize, normalize_invalid};

/// Each line has a text and its result. Every value contains a 7 or a z.
const CASES: &str = r#"
SELECT 7, -7.7e-7, +.7, 0x7F, 7_000, 7., a-7, t1.c2; => SELECT ?, ?, ?, ?, ?, ?, a-?, t1.c2
SELECT 'z''z', '', x'7A', X'', TRUE WHERE a IS NOT NULL => SELECT ?, ?, ?, ?, ? WHERE a IS NOT NULL
SELECT ?, ?7, :z, @z, $z => SELECT ?, ?, ?, ?, ?
/* z' */ SELECT/*z*/a,   0x7e-- z => SELECT a, ?
WHERE a IN (7, ')z', /* ) z */ (7)) AND b IN(?) => WHERE a IN (...) AND b IN(...)
WHERE a IN (SELECT b FROM t LIMIT -7) => WHERE a IN (SELECT b FROM t LIMIT ?)
VALUES (f(7), NULL), ('z)', 7),(7, 7) RETURNING a, (b) => VALUES (f(?), ?), ... RETURNING a, (b)
INSERT INTO "t" ("a", "b") VALUES ("z", "z""z") => INSERT INTO "t" ("a", "b") VALUES (?, ?)
INSERT INTO t SELECT "z" AS "a" FROM "u" => INSERT INTO t SELECT ? AS "a" FROM "u"
WHERE "t"."a" IS DISTINCT FROM "z" OR "z" = [b] => WHERE "t"."a" IS DISTINCT FROM ? OR ? = [b]
PRAGMA key=z7; SELECT a=b => PRAGMA key=?; SELECT a=b
(a DEFAULT z, b DEFAULT [z]) DEFAULT VALUES => (a DEFAULT ?, b DEFAULT ?) DEFAULT VALUES
VACUUM main INTO "z" => VACUUM main INTO ?
RELEASE SAVEPOINT "s7"; SAVEPOINT s7 => RELEASE SAVEPOINT ?; SAVEPOINT ?
SELECT 'O'z z', 'z' => SELECT ? ...
SELECT [a, 'z' => SELECT ?
"#;

#[test]
fn no_value_survives_in_any_prefix() {
    for case in CASES.trim().lines() {
        let (sql, expected) = case.split_once(" => ").unwrap();
        assert_eq!(normalize(sql), expected);
        for text in [sql.to_owned(), sql.replace('z', "z\u{e9}")] {
            for (end, _) in text.char_indices() {
                let result = normalize(&text[..end]);
                assert!(!result.contains(['7', 'z']), "{text}: {result}");
            }
        }
    }
}

#[test]
fn invalid_text_ends_before_its_first_value() {
    let unquoted = "SELECT * FROM t WHERE a = secret";
    assert_eq!(normalize_invalid(unquoted), "SELECT * FROM t WHERE a ...");
    assert_eq!(normalize_invalid("SELECT 'dogs' secret'"), "SELECT ...");
    assert_eq!(normalize_invalid("Ann Smith"), "(not a statement)");
}

#[test]
fn result_is_short_and_printable() {
    let rows = format!("VALUES (1){} RETURNING a", ", (2)".repeat(1 << 20));
    assert_eq!(normalize(&rows), "VALUES (?), ... RETURNING a");
    for unit in ["a", "(", "SELECT 1;"] {
        assert!(normalize(&unit.repeat(1 << 20)).len() < 17 << 10);
    }
    assert_eq!(normalize("SELECT\n`a\x1b\nb`"), "SELECT `a  b`");
}
