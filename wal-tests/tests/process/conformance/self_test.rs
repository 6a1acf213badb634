//! Self-tests of the runner: it must detect malformed scripts and wrong responses.

use crate::conformance::behaviours::{Verdict, verdict};
use crate::conformance::expectation::Context;
use crate::conformance::pattern::Variables;
use crate::conformance::response::Response;
use crate::conformance::runner::{Failure, is_test_in};
use crate::conformance::script::{Behaviour, StepKind, parse};

use wal_tests::scratch;

/// Parses a script with one behaviour that consists of these lines.
fn one(lines: &str) -> Result<Behaviour, String> {
    let mut all = parse("x.txt", &format!("== 1 title\nset-up: fresh\n{lines}"))?;
    Ok(all.remove(0))
}

fn compare(lines: &str, response: &Response) -> Result<Variables, String> {
    let behaviour = one(&format!("> GET /x\n{lines}")).unwrap();
    let StepKind::Request(request) = &behaviour.steps[0].kind else {
        panic!("expected a request")
    };
    let context = Context {
        variables: &Variables::new(),
        address: "127.0.0.1:4001",
        has_users: false,
    };
    request.expected.compare(response, &context)
}

fn response(status: u16, headers: &[(&str, &str)], body: &str) -> Response {
    let common = [
        ("x-rqlite-version", "0.1.0"),
        ("access-control-allow-methods", "OPTIONS, GET, POST"),
        ("access-control-allow-headers", "Content-Type"),
        ("date", "today"),
    ];
    let headers = common.iter().chain(headers);
    Response {
        status,
        headers: headers
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        body: body.as_bytes().to_vec(),
    }
}

#[test]
fn malformed_scripts_are_rejected() {
    for wrong in [
        "nonsense",
        "nonsense: x",
        "> GET /x",
        "> GET /x\n= body",
        "> GET /x\n< 200 answer",
        "> GET /x\n< 200 nothing\n= x",
        "> GET /x\n< 200 empty\n= x",
        "> GET /x\n< twice json\n= x",
        "> GET /x\n< 200 json\n= <<text>>",
        "> GET /x\n< 200 json\n| x",
        "> GET /x in S\n< 200 empty",
        "> POST /x\n| a\n|file b\n< 200 empty",
        "< 200 empty",
        "| x",
        "> GET /x\n< 200 octets\n? SELECT 1",
        "> GET /x\n< 200 octets\n@ 5",
        "differs: this\n> GET /x\n< 200 empty",
        "because: that\n> GET /x\n< 200 empty",
        "> GET /x\n< 200 empty\npending: later",
        "pending: a\npending: b\n> GET /x\n< 200 empty",
        "tested by: nothing",
    ] {
        assert!(one(wrong).is_err(), "{wrong}");
    }
    assert!(parse("x.txt", "== 1 no set-up\n> GET /x\n< 200 empty").is_err());
    assert!(parse("x.txt", "> GET /x\n< 200 empty").is_err());
    one("differs: this\nbecause: that\n> GET /x\n< 200 empty").unwrap();
}

#[test]
fn every_response_difference_is_detected() {
    let json = ("content-type", "application/json; charset=utf-8");
    let served = ("x-rqlite-served-by", "127.0.0.1:4001");
    let expected = "< 200 answer\n= {\"results\":[]}";
    let body = "{\"results\":[]}";
    compare(expected, &response(200, &[json, served], body)).unwrap();
    for (what, wrong) in [
        ("status", response(201, &[json, served], body)),
        ("no header", response(200, &[json], body)),
        ("no type", response(200, &[served], body)),
        ("header twice", response(200, &[json, served, served], body)),
        (
            "extra header",
            response(200, &[json, served, ("x-new", "1")], body),
        ),
        (
            "other node",
            response(200, &[json, ("x-rqlite-served-by", "127.0.0.1:4002")], body),
        ),
        ("body", response(200, &[json, served], "{\"results\":[{}]}")),
        (
            "newline",
            response(200, &[json, served], "{\"results\":[]}\n"),
        ),
        ("nothing", response(200, &[json, served], "")),
    ] {
        assert!(compare(expected, &wrong).is_err(), "{what}");
    }
    let plain = ("content-type", "text/plain; charset=utf-8");
    let sniff = ("x-content-type-options", "nosniff");
    let rejected = "< 400 error\n= no statements";
    compare(rejected, &response(400, &[plain, sniff], "no statements\n")).unwrap();
    assert!(compare(rejected, &response(400, &[plain, sniff], "no statements")).is_err());
    assert!(compare(rejected, &response(400, &[plain], "no statements\n")).is_err());
    assert!(compare("< 200 empty", &response(200, &[], "x")).is_err());
    let optional = "< 200 empty\n<? X-Rqlite-Served-By: 127.0.0.1:4001";
    compare(optional, &response(200, &[], "")).unwrap();
    compare(optional, &response(200, &[served], "")).unwrap();
    let other = ("x-rqlite-served-by", "127.0.0.1:4002");
    assert!(compare(optional, &response(200, &[other], "")).is_err());
}

#[test]
fn binary_and_json_bodies_are_checked() {
    let octets = ("content-type", "application/octet-stream");
    let dir = scratch::on_disk();
    let file = dir.path().join("x.db");
    let database = rusqlite::Connection::open(&file).unwrap();
    database
        .execute_batch("CREATE TABLE t(a); INSERT INTO t VALUES(1),('x')")
        .unwrap();
    drop(database);
    let mut body = response(200, &[octets], "");
    body.body = std::fs::read(file).unwrap();
    compare("< 200 octets\n? SELECT a FROM t => [[1],[\"x\"]]", &body).unwrap();
    compare("< 200 octets\n@ 18 01 01", &body).unwrap();
    assert!(compare("< 200 octets\n? SELECT a FROM t => [[1]]", &body).is_err());
    assert!(compare("< 200 octets\n? SELECT b FROM t => [[1]]", &body).is_err());
    assert!(compare("< 200 octets\n@ 18 02 02", &body).is_err());
    assert!(compare("< 200 octets\n@ 999999 02", &body).is_err());
    body.body.truncate(5000);
    assert!(compare("< 200 octets\n? SELECT 1 => [[1]]", &body).is_err());
    let json = ("content-type", "application/json; charset=utf-8");
    let status = response(200, &[json], "{\"a\":{\"b\":[5]}}");
    compare("< 200 json\n. a.b = [<<number>>]", &status).unwrap();
    assert!(compare("< 200 json\n. a.b = [6]", &status).is_err());
    assert!(compare("< 200 json\n. a.c = 5", &status).is_err());
}

#[test]
fn pending_mark_covers_only_later_steps() {
    let lines = "> GET /a\n< 200 empty\npending: later\n> GET /b\n< 200 empty";
    let marked = one(lines).unwrap();
    let failed = |step| {
        Err(Failure {
            step,
            text: "x".to_owned(),
        })
    };
    assert!(matches!(
        verdict(&marked, failed(Some(1))),
        Verdict::Pending(_)
    ));
    assert!(matches!(
        verdict(&marked, failed(Some(0))),
        Verdict::Failed(_)
    ));
    assert!(matches!(verdict(&marked, failed(None)), Verdict::Failed(_)));
    assert!(matches!(verdict(&marked, Ok(())), Verdict::Failed(_)));
    let plain = one("> GET /a\n< 200 empty").unwrap();
    assert!(matches!(
        verdict(&plain, failed(Some(0))),
        Verdict::Failed(_)
    ));
    assert_eq!(verdict(&plain, Ok(())), Verdict::Passed);
}

#[test]
fn tested_by_requires_an_enabled_test() {
    let text =
        "#[test]\nfn good() {\n}\n\nfn helper() {\n}\n\n#[test]\n#[ignore]\nfn never() {\n}\n";
    is_test_in(text, "good").unwrap();
    for wrong in ["goo", "helper", "never", "nothing"] {
        assert!(is_test_in(text, wrong).is_err(), "{wrong}");
    }
}
