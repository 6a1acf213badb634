//! HTTP timeouts, and limits on connections, request bodies and results.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::raw_socket::post_bytes;

use crate::security::raw::{connect, post, send};
use crate::security::users::{UsersFile, as_user, harness_user, user};

/// Waits until the server closes the connection, and returns the bytes received.
fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Ok(_) => response,
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => response,
        Err(error) => panic!("the connection is still open: {error}"),
    }
}

#[test]
fn slow_headers_and_idle_connections_time_out() {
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
    // Trickling bytes does not extend the header timeout.
    let begun = Instant::now();
    let mut dripping = connect(address);
    while dripping.write_all(b"G").is_ok() {
        assert!(
            begun.elapsed() < Duration::from_secs(60),
            "the trickling connection is still open"
        );
        assert_eq!(send(address, "GET /readyz", &[]).status, 200);
        std::thread::sleep(Duration::from_millis(100));
    }
    for mut stream in slow.into_iter().chain(silent) {
        assert_eq!(read_until_closed(&mut stream), b"");
    }
    // A keep-alive connection gets its response before the idle timeout closes it.
    let mut kept = connect(address);
    let request = format!("GET /readyz?noleader HTTP/1.1\r\nHost: {address}\r\n\r\n");
    kept.write_all(request.as_bytes()).unwrap();
    let response = String::from_utf8(read_until_closed(&mut kept)).unwrap();
    assert!(response.ends_with("\r\n\r\n[+]node ok"), "{response}");
    cluster.assert_healthy_logs();
}

#[test]
fn statement_may_outlast_connection_timeouts() {
    let flags = [
        "-http-header-timeout",
        "500ms",
        "-http-idle-timeout",
        "500ms",
    ];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    // A slow query runs at low priority, so only a timeout gives it a predictable duration.
    let endless = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n FROM c) \
                   SELECT count(*) FROM c";
    let (body, started) = (json!([endless]).to_string(), Instant::now());
    let response = post(cluster.address(0), "/db/query?timeout=2s", &[], &body);
    assert_eq!(response.status, 504, "{}", response.text());
    assert!(started.elapsed() >= Duration::from_secs(2));
}

#[test]
fn connection_limit_evicts_idle_connections() {
    let flags = ["-http-header-timeout", "1s", "-http-idle-timeout", "1h"];
    let flags = [&flags[..], &["-http-max-connections", "20"]].concat();
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0);
    let held: Vec<TcpStream> = (0..20).map(|_| connect(address)).collect();
    assert_eq!(send(address, "GET /readyz", &[]).status, 200);
    drop(held);
    cluster.assert_healthy_logs();
}

#[test]
fn stalled_connections_of_one_user_spare_another_at_the_same_address() {
    let users = json!([
        harness_user(),
        user("ann", &["query"]),
        user("bob", &["query"])
    ]);
    let users = UsersFile::new(&users);
    let flags = ["-auth", users.text(), "-http-max-connections", "20"];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0);
    let head = |name: &str| {
        let user = as_user(name);
        format!("POST /db/query HTTP/1.1\r\nHost: {address}\r\n{user}\r\nContent-Length: 12\r\n")
    };
    // The node sends `100 Continue` once it has checked the password.
    let stall = |name: &str| {
        let mut stream = connect(address);
        write!(stream, "{}Expect: 100-continue\r\n\r\n", head(name)).unwrap();
        stream.read_exact(&mut [0; 25]).unwrap();
        stream
    };
    // This connection has waited the longest.
    let mut kept = stall("ann");
    let mut stalled: Vec<TcpStream> = (0..19).map(|_| stall("bob")).collect();
    for _ in 0..30 {
        for _ in 0..10 {
            let mut stream = connect(address);
            drop(write!(stream, "{}\r\n[", head("bob")));
            stalled.push(stream);
        }
        if stalled.len() > 100 {
            let response = post(address, "/db/query", &[&as_user("ann")], r#"["SELECT 1"]"#);
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
    let mut status = [0; 12];
    kept.write_all(br#"["SELECT 1"]"#).unwrap();
    kept.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    cluster.assert_healthy_logs();
}

#[test]
fn stalled_body_is_evicted_from_budget() {
    let flags = ["-http-max-body", "1048576", "-http-max-bodies", "1048576"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0).to_owned();
    let large = json!([format!("SELECT length('{}') AS n", "x".repeat(700_000))]).to_string();
    let head = format!(
        "POST /db/query HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n",
        large.len()
    );
    // The stalled body holds so much of the budget that a second body does not fit. If it arrives
    // too late to conflict with the second request, the attempt is repeated.
    let rejected = cluster.wait("the stalled body to be evicted", |_| {
        let mut held = connect(&address);
        held.write_all(head.as_bytes()).unwrap();
        held.write_all(&large.as_bytes()[..600_000]).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        let response = post(&address, "/db/query", &[], &large);
        assert_eq!(response.status, 200, "{}", response.text());
        // The node keeps reading the evicted body for a while, so the client receives the response.
        let timeout = Some(Duration::from_secs(10));
        held.set_read_timeout(timeout).unwrap();
        let mut rejected = String::new();
        match held.read_to_string(&mut rejected) {
            Ok(_) => Ok(rejected),
            Err(error) => Err(error.to_string()),
        }
    });
    assert!(rejected.starts_with("HTTP/1.1 503"), "{rejected}");
    assert!(rejected.contains("\r\nretry-after: 1\r\n"), "{rejected}");
    assert!(
        rejected.contains("too many request bodies at a time; send the request again later"),
        "{rejected}"
    );
    cluster.assert_healthy_logs();
}

#[test]
fn abandoned_loads_do_not_pile_up() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let address = cluster.address(0).to_owned();
    let endless = "CREATE TABLE t AS WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n FROM c) \
                   SELECT count(*) FROM c;";
    let request = post_bytes(&address, "/db/load?replace&timeout=1h", endless);
    let wait_files = |cluster: &mut ProcessCluster, expected: usize| {
        cluster.wait("the files of the load", |cluster| {
            let files = std::fs::read_dir(cluster.data_dir(0)).unwrap().flatten();
            let names = files.map(|file| file.file_name().into_string().unwrap());
            let count = names.filter(|name| name.starts_with("scratch-")).count();
            (count == expected).then_some(()).ok_or(count.to_string())
        });
    };
    let mut stream = connect(&address);
    stream.write_all(&request).unwrap();
    // The upload, and the database that is being built from it.
    wait_files(&mut cluster, 2);
    drop(stream);
    wait_files(&mut cluster, 0);
    cluster.wait("the next load to be accepted", |_| {
        let response = post(&address, "/db/load", &[], "CREATE TABLE u(v);");
        (response.status == 200)
            .then_some(())
            .ok_or(response.text())
    });
    cluster.assert_healthy_logs();
}

#[test]
fn explicit_timeout_of_a_load_is_not_extended_for_its_size() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let endless = "CREATE TABLE t AS WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n FROM c) \
                   SELECT count(*) FROM c;";
    let response = post(cluster.address(0), "/db/load?timeout=300ms", &[], endless).text();
    assert!(response.contains("finish within 300ms"), "{response}");
    cluster.assert_healthy_logs();
}

#[test]
fn oversized_result_fails_only_its_statement() {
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
        let response = post(address, path, &[], &body);
        assert_eq!(response.status, 200, "{path}");
        let text = response.text();
        let error = r#"{"error":"result too large: the rows of one request exceed the limit"#;
        assert!(text.contains(error) && text.len() < 10_000, "{path} {text}");
        assert!(text.contains("[10,"), "{path} {text}");
    }
    cluster.assert_healthy_logs();
}
