//! `/v3/cursor`: its entries, and results that are larger than memory.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;
use wal_tests::hrana::Stream;

use super::{start, step};
use crate::security::raw::connect;

const SERIES: &str = "WITH s(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM s)";

#[test]
fn entries_describe_each_step_that_ran() {
    let cluster = start(1, &[]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    stream.execute(address, "CREATE TABLE t(v INT)").unwrap();
    let steps = [
        step("BEGIN"),
        step("INSERT INTO t VALUES(5), (6)"),
        json!({"condition": {"type": "is_autocommit"}, "stmt": {"sql": "DELETE FROM t"}}),
        step("SELECT * FROM u"),
        step("SELECT v FROM t"),
    ];
    let begin = |step, cols| json!({"type": "step_begin", "step": step, "cols": cols});
    let end = |n, id| json!({"type": "step_end", "affected_row_count": n, "last_insert_rowid": id});
    let row = |v| json!({"type": "row", "row": [{"type": "integer", "value": v}]});
    let error = json!({"message": "no such table: u", "code": "SQLITE_ERROR"});
    let expected = [
        begin(0, json!([])),
        end(0, None),
        begin(1, json!([])),
        end(2, Some("2")),
        json!({"type": "step_error", "step": 3, "error": error}),
        begin(4, json!([{"name": "v", "decltype": "INT"}])),
        row("5"),
        row("6"),
        end(0, None),
    ];
    assert_eq!(stream.cursor(address, &steps).unwrap(), expected);
    // The baton in the first line continues the transaction.
    stream.execute(address, "COMMIT").unwrap();
}

#[test]
fn pages_are_joined_and_exempt_from_the_response_limit() {
    let cluster = start(1, &["-http-max-response", "4194304"]);
    let (address, mut stream) = (cluster.address(0), Stream::new());
    let columns = "n, printf('%.*c', 20000, 'x')";
    let complete = format!("{SERIES} SELECT {columns} FROM s LIMIT 300");
    let overflow = "abs(-9223372036854775508 - n)";
    // A later step that starts with WITH might write, which would prevent paging.
    let failing = format!("SELECT {columns}, {overflow} FROM ({SERIES} SELECT n FROM s)");
    let error = stream.execute(address, &complete).unwrap_err();
    assert_eq!(error.code(), Some("RESPONSE_TOO_LARGE"));
    let steps = [step(&complete), step(&failing), step("SELECT 1")];
    let entries = stream.cursor(address, &steps).unwrap();
    let (rows, others): (Vec<Value>, Vec<Value>) =
        entries.into_iter().partition(|it| it["type"] == "row");
    let summary = |entry: &Value| json!([entry["type"], entry["step"]]);
    let expected = json!([
        ["step_begin", 0],
        ["step_end", null],
        ["step_begin", 1],
        ["step_error", 1],
        ["step_begin", 2],
        ["step_end", null],
    ]);
    assert_eq!(others.iter().map(summary).collect::<Value>(), expected);
    // The rows of the page in which the second query failed may be missing.
    let numbers = (1..=300).chain(1..=100).map(|n: u32| n.to_string());
    for (row, number) in rows.iter().zip(numbers) {
        assert_eq!(row["row"][0]["value"], number);
    }
}

/// Requests an endless result, and returns the connection once its first row has arrived.
fn open_endless(address: &str) -> BufReader<TcpStream> {
    let sql = format!("{SERIES} SELECT n, printf('%.*c', 50000, 'x') FROM s");
    let body = json!({"batch": {"steps": [step(&sql)]}}).to_string();
    let head = format!("POST /v3/cursor HTTP/1.1\r\nHost: {address}");
    let length = body.len();
    let mut socket = connect(address);
    write!(socket, "{head}\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    let mut reader = BufReader::new(socket);
    let mut lines = reader.by_ref().lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with(r#"{"type":"row""#)));
    reader
}

fn peak_memory_mib(cluster: &ProcessCluster) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.process_id(0)));
    let status = status.unwrap();
    let peak = status.split_once("VmHWM:").unwrap().1.split_whitespace();
    peak.take(1).collect::<String>().parse::<u64>().unwrap() >> 10
}

/// `WAL_CURSOR_MIB` sets how much of the result the client reads.
#[test]
fn endless_result_streams_in_bounded_memory_until_the_client_disconnects() {
    let mib: u64 = std::env::var("WAL_CURSOR_MIB").map_or(128, |mib| mib.parse().unwrap());
    let mut cluster = start(1, &[]);
    let address = cluster.address(0).to_owned();
    let before = peak_memory_mib(&cluster);
    // This client stops reading, so its query must stop producing rows.
    let stalled = open_endless(&address);
    let mut reading = open_endless(&address).take(mib << 20);
    assert_eq!(io::copy(&mut reading, &mut io::sink()).unwrap(), mib << 20);
    let growth = peak_memory_mib(&cluster) - before;
    println!("read {mib} MiB; the peak memory of the node grew by {growth} MiB");
    assert!(growth < 64, "{growth} MiB");
    let readers = |cluster: &ProcessCluster| {
        let status = cluster.client().json(&address, "/status?key=transactions");
        status.unwrap()["reading"].clone()
    };
    assert_eq!(readers(&cluster), 2);
    drop((stalled, reading));
    cluster.wait("the cursors to be released", |cluster| {
        let open = readers(cluster);
        (open == 0).then_some(()).ok_or(open.to_string())
    });
    cluster.assert_healthy_logs();
}
