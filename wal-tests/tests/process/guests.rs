//! Clients that take all there is of something and give nothing back, from an address of their own,
//! while ordinary ones write, read and ask for the state: no request of these fails.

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

/// Small, so that little is needed to take all of it.
const FLAGS: [&str; 10] = [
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

/// Each guest stays for so long once it has taken what it can.
const STAY: Duration = Duration::from_millis(800);

/// Bodies of 16 MiB, answers of 64 MiB and one that is being made, and a node at rest. What the
/// guests ask for is more than twice as much.
const MEMORY_BYTES_MAX: u64 = 320 << 20;

/// A client with an address of its own on loopback, and with patience.
struct Guest {
    address: Ipv4Addr,
    runtime: tokio::runtime::Runtime,
}

impl Guest {
    fn new(number: u8) -> Self {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Self {
            address: Ipv4Addr::new(127, 0, 0, number),
            runtime: runtime.enable_io().build().unwrap(),
        }
    }

    /// Sends bytes on a connection of their own, as far as the node takes them.
    fn send(&self, node: SocketAddr, bytes: &[u8]) -> TcpStream {
        let connecting = async {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((self.address, 0).into()).unwrap();
            socket.connect(node).await.unwrap().into_std().unwrap()
        };
        let mut stream = self.runtime.block_on(connecting);
        stream.set_nonblocking(false).unwrap();
        let patience = Some(Duration::from_secs(10));
        stream.set_read_timeout(patience).unwrap();
        stream.set_write_timeout(patience).unwrap();
        // It may have been refused already.
        let _ = stream.write_all(bytes);
        stream
    }
}

/// One after the other, each from its own address. Returns when the last one has left.
fn play_guests(node: SocketAddr) {
    let get = |query: &str| format!("GET /db/query?{query} HTTP/1.1\r\nHost: {node}\r\n\r\n");
    let stay = |what: &str, streams: Vec<TcpStream>| {
        println!("{} connections {what}", streams.len());
        thread::sleep(STAY);
    };

    let guest = Guest::new(2);
    let mut body = format!(
        "POST /db/execute HTTP/1.1\r\nHost: {node}\r\nContent-Length: {}\r\n\r\n",
        4 << 20
    )
    .into_bytes();
    body.resize(4 << 20, b' ');
    let unfinished = (0..6).map(|_| guest.send(node, &body)).collect();
    stay("with unfinished bodies", unfinished);

    let guest = Guest::new(3);
    let wait = get("q=SELECT+1&level=none&raft_index=999999999&timeout=1h");
    let waiting = (0..400).map(|_| guest.send(node, wait.as_bytes()));
    let waiting = waiting.collect();
    stay("that wait for what never comes", waiting);

    let guest = Guest::new(4);
    let endless = get(
        "level=none&timeout=1h&q=WITH+RECURSIVE+c(n)+AS+(SELECT+1+UNION+ALL+\
         SELECT+n%2B1+FROM+c)+SELECT+count(*)+FROM+c",
    );
    let endless = (0..16).map(|_| guest.send(node, endless.as_bytes()));
    let endless = endless.collect();
    stay("with endless reads", endless);

    let guest = Guest::new(5);
    let long = get(
        "level=none&q=WITH+RECURSIVE+c(n)+AS+(SELECT+1+UNION+ALL+SELECT+n%2B1+FROM+c+\
         LIMIT+30)+SELECT+hex(randomblob(500000))+FROM+c",
    );
    let unread = (0..14).map(|_| {
        let mut stream = guest.send(node, long.as_bytes());
        // The answer has begun, or was refused.
        let _ = stream.read(&mut [0]);
        stream
    });
    let unread = unread.collect();
    stay("that do not read their answers", unread);
}

/// A write, a read whose text is always new, and the state of the node.
fn ask(client: &Client, address: &str, number: usize) -> Result<(), String> {
    let insert = format!("INSERT INTO t VALUES({number})");
    match client.execute_sql(address, &insert) {
        Outcome::Answered(answer) if answer.error().is_none() => {}
        other => return Err(format!("{insert}: {other:?}")),
    }
    let select = format!("SELECT count(*) > 0 FROM t WHERE n = {number}");
    let rows = client.query(address, "weak", &select)?;
    if rows != [[serde_json::json!(1)]] {
        return Err(format!("{select}: {rows:?}"));
    }
    for path in ["/readyz", "/status"] {
        let answer = client.get(address, path);
        let answer = answer.map_err(|error| format!("{path}: {error}"))?;
        if answer.status != 200 {
            return Err(format!("{path}: {} {}", answer.status, answer.body));
        }
    }
    Ok(())
}

/// Has ordinary clients ask while this lasts; returns how long each round took, sorted.
fn meanwhile(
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
                    if let Err(failure) = ask(client, address, numbers.next().unwrap()) {
                        failures.lock().unwrap().push(failure);
                    }
                    times.push(begun.elapsed());
                    // The last guest takes twenty seconds to be refused again and again.
                    let is_late = arrived.elapsed() > 6 * STAY;
                    thread::sleep(Duration::from_millis(if is_late { 250 } else { 20 }));
                }
                times
            })
        });
        let ordinary: Vec<_> = ordinary.collect();
        // What failed for them says more than what failed for a guest.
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
fn no_guest_keeps_ordinary_clients_from_being_served() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &FLAGS);
    let address = cluster.address(0);
    let created = cluster
        .client()
        .execute_sql(address, "CREATE TABLE t(n INTEGER PRIMARY KEY)");
    let _ = created.expect_success();
    let alone = meanwhile(&cluster, 0..1 << 30, || thread::sleep(2 * STAY));
    let disturbed = meanwhile(&cluster, 1 << 30..1 << 31, || {
        play_guests(address.parse().unwrap());
    });
    for (times, when) in [(alone, "alone"), (disturbed, "among guests")] {
        println!(
            "{when}: {} rounds of four requests, {:?} in the middle, {:?} for 99 of 100",
            times.len(),
            times[times.len() / 2],
            times[times.len() * 99 / 100]
        );
    }
    let peak = memory_peak(cluster.process_id(0));
    println!("{} MiB at most", peak >> 20);
    assert!(peak < MEMORY_BYTES_MAX, "{} MiB", peak >> 20);
    cluster.assert_healthy_logs();
}
