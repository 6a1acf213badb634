//! Resource exhaustion by greedy clients, each with its own IP address. Meanwhile, no write, read
//! or status request of an ordinary client may fail.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpSocket;
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};

use crate::hostile::memory_peak;

/// Small limits, so that they are easy to exhaust.
const FLAGS: [&str; 11] = [
    "-memory-limit=256MiB",
    "-http-max-body",
    "4194304",
    "-http-max-bodies",
    "16777216",
    "-http-max-connections",
    "300",
    "-http-max-response",
    "33554432",
    "-db-max-ro-conns",
    "8",
];

const ORDINARY_CLIENTS: usize = 12;

/// How long each greedy client holds its resources.
const HOLD: Duration = Duration::from_millis(800);

/// The greedy clients request twice as much.
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// A client with its own loopback address.
pub(crate) struct GreedyClient {
    address: Ipv4Addr,
    runtime: tokio::runtime::Runtime,
}

impl GreedyClient {
    pub(crate) fn new(number: u8) -> Self {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Self {
            address: Ipv4Addr::new(127, 0, 0, number),
            runtime: runtime.enable_io().build().unwrap(),
        }
    }

    /// Opens a new connection and sends as much of `bytes` as the node accepts.
    pub(crate) fn send(&self, node: SocketAddr, bytes: &[u8]) -> TcpStream {
        let connecting = async {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((self.address, 0).into()).unwrap();
            socket.connect(node).await.unwrap().into_std().unwrap()
        };
        let mut stream = self.runtime.block_on(connecting);
        stream.set_nonblocking(false).unwrap();
        let timeout = Some(Duration::from_secs(10));
        stream.set_read_timeout(timeout).unwrap();
        stream.set_write_timeout(timeout).unwrap();
        // The node may already have rejected the request.
        let _ = stream.write_all(bytes);
        stream
    }
}

/// Runs the greedy clients one after another, each from its own address.
fn run_greedy_clients(node: SocketAddr) {
    let get = |query: &str| format!("GET /db/query?{query} HTTP/1.1\r\nHost: {node}\r\n\r\n");
    let hold = |what: &str, streams: Vec<TcpStream>| {
        println!("{} connections {what}", streams.len());
        thread::sleep(HOLD);
    };

    let greedy = GreedyClient::new(2);
    let mut body = format!(
        "POST /db/execute HTTP/1.1\r\nHost: {node}\r\nContent-Length: {}\r\n\r\n",
        4 << 20
    )
    .into_bytes();
    body.resize(4 << 20, b' ');
    let unfinished = (0..6).map(|_| greedy.send(node, &body)).collect();
    hold("with unfinished bodies", unfinished);

    let greedy = GreedyClient::new(3);
    let wait = get("q=SELECT+1&level=none&raft_index=999999999&timeout=1h");
    let waiting = (0..400).map(|_| greedy.send(node, wait.as_bytes()));
    let waiting = waiting.collect();
    hold("waiting for an unreachable index", waiting);

    let greedy = GreedyClient::new(4);
    let endless = get(
        "level=none&timeout=1h&q=WITH+RECURSIVE+c(n)+AS+(SELECT+1+UNION+ALL+\
         SELECT+n%2B1+FROM+c)+SELECT+count(*)+FROM+c",
    );
    let endless = (0..16).map(|_| greedy.send(node, endless.as_bytes()));
    let endless = endless.collect();
    hold("with endless reads", endless);

    let greedy = GreedyClient::new(5);
    let long = get(
        "level=none&q=WITH+RECURSIVE+c(n)+AS+(SELECT+1+UNION+ALL+SELECT+n%2B1+FROM+c+\
         LIMIT+30)+SELECT+hex(randomblob(500000))+FROM+c",
    );
    let unread = (0..14).map(|_| {
        let mut stream = greedy.send(node, long.as_bytes());
        // Wait until the response starts or the request is rejected.
        let _ = stream.read(&mut [0]);
        stream
    });
    let unread = unread.collect();
    hold("that do not read their responses", unread);
}

/// Sends a write, a read with unique SQL text, and two status requests.
fn ordinary_round(client: &Client, address: &str, number: usize) -> Result<(), String> {
    let insert = format!("INSERT INTO t VALUES({number})");
    match client.execute_sql(address, &insert) {
        Outcome::Completed(response) if response.error().is_none() => {}
        other => return Err(format!("{insert}: {other:?}")),
    }
    let select = format!("SELECT count(*) > 0 FROM t WHERE n = {number}");
    let rows = client.query(address, "weak", &select)?;
    if rows != [[serde_json::json!(1)]] {
        return Err(format!("{select}: {rows:?}"));
    }
    for path in ["/readyz", "/status"] {
        let response = client.get(address, path);
        let response = response.map_err(|error| format!("{path}: {error}"))?;
        if response.status != 200 {
            return Err(format!("{path}: {} {}", response.status, response.body));
        }
    }
    Ok(())
}

/// Runs ordinary clients for the duration of `work`. Returns the sorted latencies of their rounds.
fn with_ordinary_clients(
    cluster: &ProcessCluster,
    numbers: Range<usize>,
    work: impl FnOnce(),
) -> Vec<Duration> {
    let (client, address) = (cluster.client(), cluster.address(0));
    let (is_over, failures) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let mut times: Vec<Duration> = thread::scope(|scope| {
        let ordinary = (0..ORDINARY_CLIENTS).map(|first| {
            let (is_over, failures) = (&is_over, &failures);
            let mut numbers = numbers.clone().skip(first).step_by(ORDINARY_CLIENTS);
            scope.spawn(move || {
                let (mut times, arrived) = (Vec::new(), Instant::now());
                while !is_over.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    if let Err(failure) = ordinary_round(client, address, numbers.next().unwrap()) {
                        failures.lock().unwrap().push(failure);
                    }
                    times.push(begun.elapsed());
                    // Slow down, because the last greedy client is rejected repeatedly for 20 s.
                    let is_late = arrived.elapsed() > 6 * HOLD;
                    thread::sleep(Duration::from_millis(if is_late { 250 } else { 20 }));
                }
                times
            })
        });
        let ordinary: Vec<_> = ordinary.collect();
        // Report failures of ordinary clients first, because they are more informative.
        let worked = catch_unwind(AssertUnwindSafe(work));
        is_over.store(true, Ordering::Relaxed);
        let times = ordinary.into_iter().map(|client| client.join().unwrap());
        let times = times.flatten().collect();
        let failures = failures.lock().unwrap();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        worked.expect("reported above");
        times
    });
    times.sort_unstable();
    times
}

#[test]
fn greedy_clients_do_not_starve_ordinary_clients() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &FLAGS);
    let address = cluster.address(0);
    let created = cluster
        .client()
        .execute_sql(address, "CREATE TABLE t(n INTEGER PRIMARY KEY)");
    let _ = created.expect_success();
    let alone = with_ordinary_clients(&cluster, 0..1 << 30, || thread::sleep(2 * HOLD));
    let disturbed = with_ordinary_clients(&cluster, 1 << 30..1 << 31, || {
        run_greedy_clients(address.parse().unwrap());
    });
    for (times, when) in [(alone, "alone"), (disturbed, "with greedy clients")] {
        println!(
            "{when}: {} rounds of four requests, median {:?}, p99 {:?}",
            times.len(),
            times[times.len() / 2],
            times[times.len() * 99 / 100]
        );
    }
    let peak = memory_peak(cluster.process_id(0));
    println!("{} MiB peak memory", peak >> 20);
    assert!(peak < MEMORY_BYTES_MAX, "{} MiB", peak >> 20);
    cluster.assert_healthy_logs();
}
