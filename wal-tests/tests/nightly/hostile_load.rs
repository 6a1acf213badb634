//! A hostile user cannot take a node over its memory limit, nor make another user's requests fail.
//! The same holds for [`tenants`].
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `WAL_HOSTILE_SECONDS` | the duration of the load | 20 |
//! | `WAL_HOSTILE_ROWS` | the number of rows of 1 KB | 40,000 |
//! | `WAL_HOSTILE_CGROUPS` | if set, each node runs in a cgroup and finds its limit there | |

mod tenants;

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::control_group::ControlGroup;
use wal_tests::hrana::Stream;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::usage::Usage;

const LIMIT_BYTES: u64 = 256 << 20;
const NODES: usize = 3;
const ATTACKERS: usize = 3;
/// The connections that each attacker leaves open without reading them.
const UNREAD_MAX: usize = 40;
const PASSWORD: &str = "secret";
/// The ordinary client waits this long, because the attackers keep all CPUs busy.
const TIMEOUT: Duration = Duration::from_secs(120);

fn size(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |value| value.parse().unwrap())
}

fn authorization(user: &str, password: &str) -> String {
    let credentials = BASE64_STANDARD.encode(format!("{user}:{password}"));
    format!("Basic {credentials}")
}

fn series(rows: u64, columns: &str) -> String {
    format!(
        "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {rows}) \
         SELECT {columns} FROM s"
    )
}

/// Queries with large results, sorts, values or numbers of columns.
fn hostile_query(random: &mut Random) -> String {
    let megabytes = random.pick(&[1, 5, 11, 25, 60]);
    match random.below(9) {
        0 | 1 => "SELECT * FROM t".to_owned(),
        2 => "SELECT * FROM t ORDER BY v".to_owned(),
        3 => "SELECT count(*) FROM (SELECT v FROM t GROUP BY v)".to_owned(),
        4 => format!("SELECT group_concat(v) FROM t WHERE id < {megabytes}000"),
        5 => series(5, &format!("CAST(zeroblob({megabytes}000000) AS TEXT)")),
        6 => series(40, &format!("randomblob({megabytes}00000)")) + " ORDER BY 1",
        7 => "SELECT DISTINCT v FROM t".to_owned(),
        _ => series(20_000, &["n"; 200].join(", ")),
    }
}

/// Returns the method and path of a hostile request, and its body.
fn hostile_request(random: &mut Random) -> (String, String) {
    let sql = hostile_query(random);
    let step = |sql: &str| json!({"stmt": {"sql": sql}});
    let execute = |sql: &str| json!({"type": "execute", "stmt": {"sql": sql}});
    let level = random.pick(&["none", "weak", "linearizable"]);
    let format = random.pick(&["", "&pretty&blob_array", "&associative"]);
    let query = format!("POST /db/query?level={level}{format}");
    let write = "POST /db/execute".to_owned();
    let (line, body) = match random.below(13) {
        0..=2 => (query, json!([sql])),
        3 | 4 => (
            "POST /v3/cursor".to_owned(),
            json!({"batch": {"steps": [step(&sql)]}}),
        ),
        5 => {
            let count = execute("SELECT count(*) FROM t WHERE id < 3000");
            let requests = [execute("BEGIN TRANSACTION READONLY"), count];
            (
                "POST /v2/pipeline".to_owned(),
                json!({"requests": requests}),
            )
        }
        6 | 7 => return ("GET /db/changes?from=start".to_owned(), String::new()),
        8 => {
            let value = "x".repeat(random.pick(&[100_000, 1_000_000, 4_000_000]));
            (write, json!([["REPLACE INTO junk VALUES(1, ?)", value]]))
        }
        9 => {
            let rows = series(3000, "2, randomblob(1000)");
            (
                write,
                json!([format!("REPLACE INTO junk {rows} RETURNING v, v, v")]),
            )
        }
        10 => (
            query,
            json!(vec!["SELECT * FROM sqlite_schema LIMIT 0"; 50_000]),
        ),
        11 => (query, json!([["SELECT length(?)", vec![0; 150_000]]])),
        _ => (query, json!([[sql, "x".repeat(3_000_000)]])),
    };
    (line, body.to_string())
}

/// Sends hostile requests to all nodes until `end`, and returns their number. `generate` returns
/// the `Authorization` header and the request.
fn attack(
    addresses: &[String],
    mut random: Random,
    end: Instant,
    generate: impl Fn(&mut Random) -> (String, (String, String)),
) -> u64 {
    let (mut unread, mut requests) = (VecDeque::new(), 0);
    let send = |address: &str, login: &str, (line, body): &(String, String), share: usize| {
        let mut stream = TcpStream::connect(address).unwrap();
        let timeout = Some(Duration::from_secs(2));
        stream.set_read_timeout(timeout).unwrap();
        stream.set_write_timeout(timeout).unwrap();
        let head = format!(
            "{line} HTTP/1.1\r\nHost: {address}\r\nAuthorization: {login}\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        // The node may reject the request before it has arrived.
        let _ = stream.write_all(head.as_bytes());
        let _ = stream.write_all(&body.as_bytes()[..body.len() * share / 10]);
        stream
    };
    while Instant::now() < end {
        let address = &addresses[random.below(addresses.len())];
        let (login, request) = generate(&mut random);
        requests += 1;
        match random.below(10) {
            0 => {
                let query = ("GET /db/query?q=SELECT+1".to_owned(), String::new());
                for guess in 0..30 {
                    let _closed_early = send(
                        address,
                        &authorization("hostile", &guess.to_string()),
                        &query,
                        10,
                    );
                    sleep(Duration::from_millis(4));
                }
            }
            1 => unread.push_back(send(address, &login, &request, 9)),
            2 | 3 => {
                let _closed_early = send(address, &login, &request, 10);
                sleep(Duration::from_millis(random.number_below(300)));
            }
            4 => {
                let mut response = send(address, &login, &request, 10).take(50 << 20);
                let _ = std::io::copy(&mut response, &mut std::io::sink());
            }
            _ => unread.push_back(send(address, &login, &request, 10)),
        }
        if unread.len() > UNREAD_MAX {
            unread.pop_front();
        }
        sleep(Duration::from_millis(100));
    }
    requests
}

/// Runs statements as the ordinary user, and returns the result of the last one.
#[track_caller]
fn ordinary(address: &str, path: &str, statements: &Value) -> Value {
    ordinary_as(
        &authorization("ordinary", PASSWORD),
        address,
        path,
        statements,
    )
}

#[track_caller]
fn ordinary_as(login: &str, address: &str, path: &str, statements: &Value) -> Value {
    let config = ureq::Agent::config_builder().http_status_as_error(false);
    let agent = ureq::Agent::from(config.timeout_global(Some(TIMEOUT)).build());
    let request = agent.post(format!("http://{address}{path}&timeout=100s"));
    let request = request.header("Authorization", login);
    let mut response = request.send_json(statements).unwrap();
    let body = response.body_mut().read_to_string().unwrap();
    assert!(
        response.status() == 200 && !body.contains("\"error\""),
        "{path}: {body:.500}"
    );
    let mut parsed: Value = serde_json::from_str(&body).unwrap_or_default();
    let results = parsed["results"].as_array_mut();
    results.and_then(Vec::pop).unwrap_or_default()
}

/// Writes and reads values of up to 1 MB over both APIs.
fn ordinary_round(address: &str, number: usize) {
    let value = "o".repeat([10, 100_000, 10, 1_000_000][number % 4]);
    let insert = json!([
        ["REPLACE INTO latest VALUES(1, ?)", value],
        ["INSERT INTO rounds VALUES(?)", number]
    ]);
    ordinary(address, "/db/execute?transaction", &insert);
    let read = ordinary(
        address,
        "/db/query?level=weak",
        &json!(["SELECT v FROM latest"]),
    );
    assert!(read["values"][0][0] == value, "round {number}");
    let stream = Stream::new().with_user("ordinary", PASSWORD);
    let mut stream = stream
        .with_timeout(TIMEOUT / 2)
        .with_client_timeout(TIMEOUT);
    stream
        .execute(address, "BEGIN TRANSACTION READONLY")
        .unwrap();
    let count = stream.execute(address, "SELECT count(*) FROM rounds");
    assert_eq!(usize::try_from(count.unwrap().integer()), Ok(number + 1));
    stream.execute(address, "COMMIT").unwrap();
}

fn start(users: &std::path::Path, cgroups: &[ControlGroup]) -> ProcessCluster {
    let hash = wallaby_http::auth::password::hash(PASSWORD).unwrap();
    let entries = json!([
        {"username": "*", "perms": ["join", "ready", "status"]},
        {"username": "hostile", "password": hash, "perms": ["all"]},
        {"username": "ordinary", "password": hash, "perms": ["all"]},
    ]);
    std::fs::write(users, entries.to_string()).unwrap();
    let auth = format!("-auth={}", users.display());
    // The attackers starve the nodes of CPU time, which must not cause an election.
    let mut flags = vec![auth.as_str(), "-raft-election-timeout=10s"];

    flags.extend(cgroups.is_empty().then_some("-memory-limit=256MiB"));
    // The wait for a place has a fixed timeout, which a run beside other tests could exceed.
    flags.extend(
        std::env::var_os("WAL_HOSTILE_SECONDS")
            .is_none()
            .then_some("-database-max-open=40"),
    );
    let mut cluster = ProcessCluster::prepare(NODES, &Formation::Join, &flags);
    for node in 0..NODES {
        if let Some(cgroup) = cgroups.get(node) {
            cgroup.confine(&mut cluster, node);
        }
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    cluster
}

fn control_groups() -> Vec<ControlGroup> {
    let confined = std::env::var_os("WAL_HOSTILE_CGROUPS").map_or(0, |_| NODES);
    (0..confined)
        .map(|_| ControlGroup::create(LIMIT_BYTES).unwrap())
        .collect()
}

fn fill(address: &str, rows: u64) {
    let schema = json!([
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)",
        "CREATE TABLE junk(id INTEGER PRIMARY KEY, v)",
        "CREATE TABLE latest(id INTEGER PRIMARY KEY, v)",
        "CREATE TABLE rounds(n INTEGER PRIMARY KEY)",
    ]);
    ordinary(address, "/db/execute?transaction", &schema);
    let insert = format!(
        "INSERT INTO t(v) {}",
        series(10_000, "hex(randomblob(500))")
    );
    for left in (0..rows / 10_000).rev() {
        // The feeds have one large commit to start with.
        if left == 0 {
            ordinary(address, "/db/changes/enable?", &Value::Null);
        }
        ordinary(address, "/db/execute?transaction", &json!([insert]));
    }
}

#[test]
fn hostile_user_stays_within_the_memory_limit() {
    let (mut random, dir) = (Random::new(seed()), scratch::on_disk());
    let cgroups = control_groups();
    let mut cluster = start(&dir.path().join("users.json"), &cgroups);
    let addresses = cluster.addresses();
    fill(&addresses[0], size("WAL_HOSTILE_ROWS", 40_000));
    let end = Instant::now() + Duration::from_secs(size("WAL_HOSTILE_SECONDS", 20));
    let mut rounds = 0;
    let requests: u64 = thread::scope(|scope| {
        let attackers = [(); ATTACKERS].map(|()| {
            let (addresses, random) = (&addresses, random.fork());
            scope.spawn(move || {
                attack(addresses, random, end, |random| {
                    (authorization("hostile", PASSWORD), hostile_request(random))
                })
            })
        });
        while Instant::now() < end {
            ordinary_round(&addresses[rounds % NODES], rounds);
            rounds += 1;
            sleep(Duration::from_millis(100));
        }
        attackers.map(|it| it.join().unwrap()).iter().sum()
    });
    println!("{requests} hostile requests, {rounds} ordinary rounds");
    wal_tests::count("Hostile load: requests", requests);
    assert_within_limit(&mut cluster, &cgroups);
}

fn assert_within_limit(cluster: &mut ProcessCluster, cgroups: &[ControlGroup]) {
    let peaks = (0..NODES).map(|node| Usage::of(cluster.process_id(node)).peak_bytes >> 20);
    let peaks: Vec<u64> = peaks.collect();
    println!("peak RSS {peaks:?} MiB");
    assert!(
        peaks.iter().all(|mib| *mib < LIMIT_BYTES >> 20),
        "{peaks:?} MiB"
    );
    assert!(cgroups.iter().all(|cgroup| cgroup.kills() == 0));
    cluster.wait("the spill files to be released", |cluster| {
        cluster.addresses().iter().try_for_each(|address| {
            let usage = cluster.client().json(address, "/status?key=memory")?;
            let is_empty = usage["spill_disk_bytes"] == 0 && usage["spill_memory_bytes"] == 0;
            is_empty.then_some(()).ok_or(usage.to_string())
        })
    });
    cluster.assert_healthy_logs();
}
