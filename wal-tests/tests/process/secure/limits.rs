//! Clients that take too long, come too many, or ask for too much.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};

use crate::secure::raw::{call, connect, post};

/// Waits until the server ends a connection, and returns what it sent before.
fn ended(stream: &mut TcpStream) -> Vec<u8> {
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Ok(_) => answer,
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => answer,
        Err(error) => panic!("the connection is still open: {error}"),
    }
}

#[test]
fn slow_headers_and_idle_connections_are_ended_while_others_are_served() {
    let flags = ["-http-header-timeout", "1s", "-http-idle-timeout", "2s"];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0);
    let mut slow = Vec::new();
    for _ in 0..100 {
        let mut stream = connect(address);
        stream
            .write_all(b"GET /status HTTP/1.1\r\nHost: loc")
            .unwrap();
        slow.push(stream);
    }
    let silent: Vec<TcpStream> = (0..100).map(|_| connect(address)).collect();
    // One more byte now and then does not help.
    let begun = Instant::now();
    let mut dripping = connect(address);
    while dripping.write_all(b"G").is_ok() {
        assert!(begun.elapsed() < Duration::from_secs(60), "it still drips");
        assert_eq!(call(address, "GET /readyz", &[]).status, 200);
        std::thread::sleep(Duration::from_millis(100));
    }
    for mut stream in slow.into_iter().chain(silent) {
        assert_eq!(ended(&mut stream), b"");
    }
    // A connection that is kept ends only after its answer.
    let mut kept = connect(address);
    let request = format!("GET /readyz?noleader HTTP/1.1\r\nHost: {address}\r\n\r\n");
    kept.write_all(request.as_bytes()).unwrap();
    let answer = String::from_utf8(ended(&mut kept)).unwrap();
    assert!(answer.ends_with("\r\n\r\n[+]node ok"), "{answer}");
    cluster.assert_healthy_logs();
}

#[test]
fn a_statement_may_take_longer_than_the_time_outs_of_connections() {
    let flags = [
        "-http-header-timeout",
        "500ms",
        "-http-idle-timeout",
        "500ms",
    ];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0);
    let mut rows = 200_000_u64;
    // Until one runs long enough on this machine; the tenth would count for hours.
    for _ in 0..10 {
        let sql = format!(
            "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c WHERE n < {rows}) \
             SELECT count(*) AS n FROM c"
        );
        let asked = Instant::now();
        let answer = post(address, "/db/query", &[], &json!([sql]).to_string());
        assert_eq!(answer.status, 200, "{}", answer.text());
        if asked.elapsed() > Duration::from_millis(1500) {
            return;
        }
        rows *= 4;
    }
    panic!("no statement took long enough");
}

#[test]
fn when_all_connections_are_taken_the_idle_ones_go() {
    let flags = ["-http-header-timeout", "1s", "-http-idle-timeout", "1h"];
    let flags = [&flags[..], &["-http-max-connections", "20"]].concat();
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0);
    let held: Vec<TcpStream> = (0..20).map(|_| connect(address)).collect();
    assert_eq!(call(address, "GET /readyz", &[]).status, 200);
    drop(held);
    cluster.assert_healthy_logs();
}

#[test]
fn bodies_share_a_budget_and_one_that_stands_still_gives_way() {
    let flags = ["-http-max-body", "1048576", "-http-max-bodies", "1048576"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0).to_owned();
    let large = json!([format!("SELECT length('{}') AS n", "x".repeat(700_000))]).to_string();
    let head = format!(
        "POST /db/query HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n",
        large.len()
    );
    // Once these bytes are taken, as many again do not fit beside them. If they come too late they
    // are in nobody's way, and sent again.
    let refused = cluster.wait("a body to give way", |_| {
        let mut held = connect(&address);
        held.write_all(head.as_bytes()).unwrap();
        held.write_all(&large.as_bytes()[..600_000]).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        let answer = post(&address, "/db/query", &[], &large);
        assert_eq!(answer.status, 200, "{}", answer.text());
        // Until then the node waits for the rest, so that the client gets to see the answer.
        let patience = Some(Duration::from_secs(10));
        held.set_read_timeout(patience).unwrap();
        let mut refused = String::new();
        match held.read_to_string(&mut refused) {
            Ok(_) => Ok(refused),
            Err(error) => Err(error.to_string()),
        }
    });
    assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");
    assert!(refused.contains("\r\nretry-after: 1\r\n"), "{refused}");
    assert!(
        refused.contains("too many request bodies at a time; send the request again later"),
        "{refused}"
    );
    cluster.assert_healthy_logs();
}

#[test]
fn rows_beyond_the_limit_fail_the_statement_and_nothing_else() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-http-max-response", "100000"]);
    let address = cluster.address(0);
    let rows = |count: u32| {
        format!(
            "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c WHERE n < {count}) \
             SELECT n, hex(zeroblob(100)) FROM c"
        )
    };
    let body = json!([rows(10), rows(1_000_000_000)]).to_string();
    for path in ["/db/query", "/db/query?level=none", "/db/request"] {
        let answer = post(address, path, &[], &body);
        assert_eq!(answer.status, 200, "{path}");
        let text = answer.text();
        let error = r#"{"error":"result too large: the rows of one request exceed the limit"#;
        assert!(text.contains(error) && text.len() < 10_000, "{path} {text}");
        assert!(text.contains("[10,"), "{path} {text}");
    }
    cluster.assert_healthy_logs();
}
