//! The functions that Wallaby defines or replaces give the results and plans of plain SQLite.

use rusqlite::Connection;
use rusqlite::types::ValueRef;
use wal_tests::seed::{Random, seed};
use wallaby_sql::{RequestKind, RqliteProgram, StatementResult, Value};

use super::fixture::{Fixture, execute, results};

/// The rows of a query, or its error message.
type Answer = Result<Vec<Vec<Value>>, String>;

/// A writer and plain SQLite, with the same schema.
struct Pair {
    fixture: Fixture,
    oracle: Connection,
}

impl Pair {
    fn new(schema: &str) -> Self {
        let oracle = Connection::open_in_memory().unwrap();
        oracle.execute_batch(schema).unwrap();
        Self {
            fixture: Fixture::plain(schema),
            oracle,
        }
    }

    /// Runs the queries in one request, after `setup`.
    fn ours(&mut self, setup: &str, queries: &[String]) -> Vec<Answer> {
        let mut texts = vec![setup];
        texts.extend(queries.iter().map(String::as_str));
        let request = RqliteProgram {
            kind: RequestKind::Unified,
            ..execute(&texts)
        };
        let answer = |result| match result {
            StatementResult::Rows(rows) => Ok(rows.values.to_vec()),
            StatementResult::Failed(error) => Err(error.message),
            other => panic!("{other:?}"),
        };
        let results = results(&self.fixture.run(&[request])[0]);
        assert_eq!(results.len(), texts.len());
        results.into_iter().skip(1).map(answer).collect()
    }

    fn plain(&self, query: &str) -> Answer {
        let value = |value: ValueRef<'_>| match value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(integer) => Value::Integer(integer),
            ValueRef::Real(real) => Value::Real(real),
            ValueRef::Text(text) => Value::Text(text.to_vec()),
            ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
        };
        let mut statement = self.oracle.prepare(query).unwrap();
        let columns = statement.column_count();
        let rows = statement.query_map([], |row| {
            (0..columns).map(|at| row.get_ref(at).map(value)).collect()
        });
        let rows: rusqlite::Result<_> = rows.unwrap().collect();
        rows.map_err(|error| error.to_string())
    }

    #[track_caller]
    fn assert_alike(&mut self, setup: &str, queries: &[String]) {
        self.oracle.execute_batch(setup).unwrap();
        for (query, ours) in queries.iter().zip(self.ours(setup, queries)) {
            assert_eq!(ours, self.plain(query), "{setup}; {query}");
        }
    }
}

const NO_SETUP: &str = "PRAGMA user_version";

/// A text of up to `count_max` of the pieces, which need not be valid UTF-8.
fn text(random: &mut Random, pieces: &[&[u8]], count_max: usize) -> String {
    let pieces = (0..random.below(count_max + 1)).flat_map(|_| random.pick(pieces));
    let digits: String = pieces.map(|byte| format!("{byte:02x}")).collect();
    format!("CAST(x'{digits}' AS TEXT)")
}

/// Few kinds of characters, so that many texts match.
const ALPHABETS: [&[&[u8]]; 5] = [
    &[b"a", b"A", b"b", b"%", b"_", b"*", b"?"],
    &[b"a", b"%", b"%", b"_", b"\\"],
    &[
        b"a", b"c", b"[", b"]", b"^", b"-", b"*", b"[a-c]", b"[^", b"[]",
    ],
    &[
        b"\xc3\xa9",
        b"\xc3\x89",
        b"\xa9",
        b"\xc3",
        b"%",
        b"*",
        b"_",
        b"?",
    ],
    &[
        b"\0",
        b"\xc1\x81",
        b"\xed\xa0\x80",
        b"\xff\xbf",
        b"a",
        b"%",
        b"*",
    ],
];

#[test]
fn like_and_glob_match_what_they_do_in_sqlite() {
    let mut random = Random::new(seed());
    let escapes = [
        "'\\'",
        "'%'",
        "'_'",
        "'a'",
        "char(233)",
        "''",
        "'ab'",
        "NULL",
    ];
    let mut queries = Vec::new();
    for _ in 0..150 {
        let alphabet = random.pick(&ALPHABETS);
        let mut values = |count_max| {
            let mut rows = vec!["NULL".to_owned(), "1e300".to_owned(), "x'61'".to_owned()];
            rows.extend((0..20).map(|_| text(&mut random, alphabet, count_max)));
            format!("(VALUES ({}))", rows.join("), ("))
        };
        let pairs = format!("FROM {} t, {} p", values(4), values(5));
        let escape = random.pick(&escapes);
        let escaped = format!("LIKE p.column1 ESCAPE {escape}");
        for test in ["LIKE p.column1", "GLOB p.column1", &escaped] {
            queries.push(format!(
                "SELECT group_concat(quote(t.column1 {test}), '') {pairs}"
            ));
        }
    }
    let mut pair = Pair::new("");
    pair.assert_alike(NO_SETUP, &queries);
    pair.assert_alike("PRAGMA case_sensitive_like=ON", &queries);
}

#[test]
fn like_and_glob_use_the_indexes_that_they_do_in_sqlite() {
    let mut pair = Pair::new(
        "CREATE TABLE t(exact TEXT, folded TEXT COLLATE NOCASE);
         CREATE INDEX exact ON t(exact); CREATE INDEX folded ON t(folded);
         INSERT INTO t SELECT column1, column1 FROM (VALUES ('ab'), ('AB'), ('a%'), ('b'));
         CREATE VIRTUAL TABLE f USING fts5(v, tokenize=trigram); INSERT INTO f VALUES ('xAbcx')",
    );
    let mut queries = vec!["SELECT v FROM f WHERE v LIKE '%abc%'".to_owned()];
    for column in ["exact", "folded"] {
        for test in ["LIKE 'a%'", "LIKE 'a!%%' ESCAPE '!'", "GLOB 'a[b%]*'"] {
            queries.push(format!("SELECT * FROM t WHERE {column} {test}"));
        }
    }
    queries.extend(
        queries
            .clone()
            .iter()
            .map(|it| format!("EXPLAIN QUERY PLAN {it}")),
    );
    for value in ["OFF", "ON", "OFF"] {
        pair.assert_alike(&format!("PRAGMA case_sensitive_like={value}"), &queries);
    }
}

/// Values of every storage class, including text that is not valid UTF-8.
const VALUES: [&str; 27] = [
    "NULL",
    "''",
    "x''",
    "0",
    "-12",
    "1.5",
    "1e300",
    "0.1 + 0.2",
    "zeroblob(2)",
    "'a'",
    "'abcabc'",
    "'  abc  '",
    "'A' COLLATE NOCASE",
    "x'616263'",
    "x'00ff61'",
    "'\u{e4}\u{f6}\u{20ac}\u{1f600}a'",
    "'\u{20ac}'",
    "CAST(x'80616280' AS TEXT)",
    "CAST(x'c3' AS TEXT)",
    "CAST(x'610062' AS TEXT)",
    "'4142 43'",
    "'{\"a\":1,\"b\":{\"c\":2}}'",
    "json('{\"a\":null,\"b\":{\"d\":[]}}')",
    "jsonb('{\"b\":7}')",
    "json_array(1)",
    "'['",
    "'7'",
];

#[test]
fn wrapped_functions_return_what_they_do_in_sqlite() {
    let mut random = Random::new(seed());
    let square = "'[[0,0],[9,0],[9,9],[0,9],[0,0]]'";
    let polygons = [square, "geopoly_regular(4, 4, 2, 5)", "'['", "NULL", "7"];
    let mut queries = Vec::new();
    for _ in 0..300 {
        let [first, second, third] = [(); 3].map(|()| random.pick(&VALUES));
        let names = "instr trim ltrim rtrim unhex json_patch jsonb_patch".split(' ');
        let mut calls = Vec::from_iter(names.map(|name| format!("{name}({first}, {second})")));
        calls.push(format!("replace({first}, {second}, {third})"));
        // An array shows whether the result has the JSON subtype.
        for call in calls {
            queries.extend([
                format!("SELECT {call}"),
                format!("SELECT json_array({call})"),
            ]);
        }
    }
    for first in polygons {
        queries.extend(polygons.map(|second| {
            format!("SELECT geopoly_overlap({first}, {second}), geopoly_within({first}, {second})")
        }));
    }
    let lengths = VALUES.iter().filter(|value| **value != "1e300");
    queries.extend(lengths.map(|it| format!("SELECT length(randomblob({it})), typeof(random())")));
    Pair::new("").assert_alike(NO_SETUP, &queries);
}

#[test]
fn snippet_finds_the_best_match_after_many_others() {
    let mut fixture = Fixture::plain(
        "CREATE VIRTUAL TABLE f USING fts5(v);
         INSERT INTO f VALUES (replace(hex(zeroblob(20000)), '00', 'a ') || 'b')",
    );
    let rows = fixture.rows("SELECT snippet(f, 0, '[', ']', '~', 2) FROM f('a OR b')");
    assert_eq!(rows.values, [[Value::Text(b"~[a] [b]".to_vec())]]);
}

#[test]
fn regexp_converts_values_to_text_as_sqlite_does() {
    let mut pair = Pair::new("");
    let numbers = ["-12", "1e300", "1e15", "0.1 + 0.2", "1e-7", "9e999", "-0.0"];
    let exactly = |number| format!("'^' || replace({number}, '+', '[+]') || '$'");
    let queries = numbers.map(|it| format!("SELECT ({it}) REGEXP {}", exactly(it)));
    for (query, answer) in queries.iter().zip(pair.ours(NO_SETUP, &queries)) {
        assert_eq!(answer, Ok(vec![vec![Value::Integer(1)]]), "{query}");
    }
}

/// SQLite's library lacks this function, so the oracle is a recursive query.
#[test]
fn generate_series_equals_a_recursive_query() {
    let mut random = Random::new(seed());
    let mut pair = Pair::new("");
    let (mut queries, mut models) = (Vec::new(), Vec::new());
    for _ in 0..500 {
        let offset = random.pick(&["0", "0", "9223372036854775797", "-9223372036854775798"]);
        let near = |random: &mut Random| format!("{offset} + ({} - 10)", random.below(21));
        let [start, stop] = [(); 2].map(|()| near(&mut random));
        let step = random.pick(&["1", "3", "-1", "-4", "0", "2.9", "' 2x'", "NULL", "1 << 63"]);
        let mut rest = "WHERE 1".to_owned();
        for _ in 0..random.below(4) {
            let operator = random.pick(&["=", "IS", "<", "<=", ">", ">=", "!="]);
            let fraction = random.pick(&[
                "", "", "", " + 0.5", " + 0.0", " + 1e30", " + NULL", " || ''",
            ]);
            rest += &format!(" AND value {operator} {}{fraction}", near(&mut random));
        }
        rest += random.pick(&["", " ORDER BY value", " ORDER BY value DESC"]);
        rest += random.pick(&["", " LIMIT 3 OFFSET 1"]);
        let columns = "value, start, stop, step";
        queries.push(format!(
            "SELECT {columns} FROM generate_series({start}, {stop}, {step}) {rest}"
        ));
        models.push(format!(
            "WITH RECURSIVE a(start, stop, step) AS
                 (SELECT {start}, {stop}, iif(CAST({step} AS INT) = 0, 1, CAST({step} AS INT))),
             n(value) AS (SELECT start FROM a UNION ALL SELECT value + step FROM n, a
                 WHERE typeof(value + step) = 'integer' LIMIT 21)
             SELECT {columns} FROM (SELECT * FROM n CROSS JOIN a
                 WHERE step > 0 AND value <= stop OR step < 0 AND value >= stop) {rest}"
        ));
    }
    // A series without an end stops at its bound, long before the test's timeout.
    for (rest, values) in [
        ("(8) WHERE value <= 10", "8), (9), (10"),
        (" WHERE value BETWEEN -1 AND 1.5", "-1), (0), (1"),
        (
            "(1, 1e18) ORDER BY value DESC LIMIT 1",
            "1000000000000000000",
        ),
        (
            "(0, 1e18, 5) WHERE rowid IN (4, 5e17)",
            "500000000000000000",
        ),
    ] {
        queries.push(format!("SELECT value FROM generate_series{rest}"));
        models.push(format!("VALUES ({values})"));
    }
    let answers = pair.ours(NO_SETUP, &queries);
    for ((query, model), answer) in queries.iter().zip(&models).zip(answers) {
        assert_eq!(answer, pair.plain(model), "{query}");
    }
}
