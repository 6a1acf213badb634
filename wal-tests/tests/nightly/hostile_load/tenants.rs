//! Twenty hostile tenants cannot make a request of ten ordinary ones fail, nor the catalog.
//! With `WAL_HOSTILE_SECONDS`, a node has places for only 24 of them.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::databases::{api, create, runaway_query, token, wide_views};
use wal_tests::hrana::{Stream, execute_request};
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};

use super::{
    ATTACKERS, NODES, PASSWORD, TIMEOUT, assert_within_limit, attack, control_groups,
    hostile_request, ordinary, ordinary_as, series, size, start,
};

const HOSTILE: usize = 20;
const ORDINARY: usize = 10;
const BEGINS: [&str; 2] = ["BEGIN", "BEGIN CONCURRENT"];

/// Returns a request that takes a resource which databases share.
fn greedy_request(random: &mut Random) -> (String, String) {
    let post = |path: &str, body: Value| (format!("POST {path}"), body.to_string());
    let begin = random.pick(&BEGINS);
    let left_open = |statements: Vec<String>| {
        let mut requests = vec![execute_request(begin, &[])];
        requests.extend(statements.iter().map(|sql| execute_request(sql, &[])));
        post("/v2/pipeline", json!({ "requests": requests }))
    };
    let views = wide_views(100 + random.below(1800), 1 + random.below(300));
    let grow = format!("INSERT INTO junk(v) {}", series(700, "zeroblob(1000000)"));
    let runaway = runaway_query(1 + random.below(60));
    match random.below(20) {
        0 => post("/db/execute?transaction", json!(views)),
        1 => left_open(views),
        2 => left_open(vec![grow]),
        3 | 4 => left_open(vec!["SELECT count(*) FROM t".to_owned()]),
        5 | 6 => (
            format!("GET /db/backup?{}", random.pick(&["", "fmt=sql", "vacuum"])),
            String::new(),
        ),
        7 => post(
            "/db/request",
            json!([
                "CREATE VIRTUAL TABLE IF NOT EXISTS f USING fts5(v)",
                [
                    "REPLACE INTO f(rowid, v) VALUES(1, ?)",
                    "a ".repeat(300_000)
                ],
                ["SELECT snippet(f, 0, '[', ']', '~', 9) FROM f(?)", "a"],
            ]),
        ),
        8 => post("/db/query?timeout=1s&level=none", json!([runaway])),
        9 => post(
            "/db/execute?timeout=1s",
            json!([format!("INSERT INTO junk(v) {runaway}")]),
        ),
        10 => (
            "POST /db/load".to_owned(),
            random
                .pick(&[&grow, &views.join(";"), &" ".repeat(5 << 20)])
                .clone(),
        ),
        11 => post(
            "/db/execute?queue",
            json!([["REPLACE INTO junk VALUES(3, ?)", "q".repeat(500_000)]]),
        ),
        _ => hostile_request(random),
    }
}

/// Creates a database with a size limit and `rows` of 1 KB, and returns its token.
fn sign_up(address: &str, name: &str, rows: u64) -> String {
    let admin = format!("ordinary:{PASSWORD}@{address}");
    let creation = json!({ "name": name, "size_limit": "10mb" });
    let _ = api(&admin, "POST", "", &creation).expect_json();
    let schema = json!([
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)",
        "CREATE TABLE junk(id INTEGER PRIMARY KEY, v)",
        format!("INSERT INTO t(v) {}", series(rows, "hex(randomblob(500))")),
    ]);
    ordinary(
        address,
        &format!("/d/{name}/db/execute?transaction"),
        &schema,
    );
    ordinary(
        address,
        &format!("/d/{name}/db/changes/enable?"),
        &Value::Null,
    );
    token(&admin, name)
}

/// Writes and reads over both APIs, and sometimes takes a backup.
fn ordinary_round(address: &str, token: &str, number: usize) {
    let login = format!("Bearer {token}");
    let value = "o".repeat([10, 100_000, 10, 1000][number % 4]);
    ordinary_as(
        &login,
        address,
        "/db/execute?",
        &json!([["REPLACE INTO junk VALUES(1, ?)", value]]),
    );
    let select = json!(["SELECT v, length(hex(randomblob(500000))) FROM junk"]);
    let read = ordinary_as(
        &login,
        address,
        "/db/query?level=linearizable&linearizable_timeout=100s",
        &select,
    );
    assert!(
        read["values"] == json!([[value, 1_000_000]]),
        "round {number}"
    );
    let mut stream = Stream::new()
        .with_token(token)
        .with_timeout(TIMEOUT / 2)
        .with_client_timeout(TIMEOUT);
    let statements = [
        BEGINS[number % 2],
        "INSERT INTO t(v) VALUES('')",
        "SELECT count(*) FROM t",
        "COMMIT",
    ];
    let [_, _, count, _] = statements.map(|sql| stream.execute(address, sql).unwrap());
    assert_eq!(usize::try_from(count.integer()), Ok(number + 2));
    if number % 8 == 2 {
        let backup = wal_tests::databases::client()
            .download(&format!("token:{token}@{address}"), "/db/backup");
        let bytes = backup.unwrap().bytes;
        assert!(
            bytes.starts_with(b"SQLite"),
            "{}",
            String::from_utf8_lossy(&bytes)
        );
    }
}

#[test]
fn hostile_tenants_leave_their_neighbours_alone() {
    let (mut random, dir) = (Random::new(seed()), scratch::on_disk());
    let cgroups = control_groups();
    let mut cluster = start(&dir.path().join("users.json"), &cgroups);
    let addresses = &cluster.addresses();
    let tokens = |kind, count, rows| -> Vec<String> {
        (0..count)
            .map(|it| sign_up(&addresses[0], &format!("{kind}{it}"), rows))
            .collect()
    };
    let (hostile, ordinary) = (
        tokens("hostile", HOSTILE, 3000),
        tokens("ordinary", ORDINARY, 1),
    );
    let end = Instant::now() + Duration::from_secs(size("WAL_HOSTILE_SECONDS", 20));
    let until_end = || (0..).take_while(|_| Instant::now() < end);
    let generate = |random: &mut Random| {
        (
            format!("Bearer {}", hostile[random.below(HOSTILE)]),
            greedy_request(random),
        )
    };
    thread::scope(|scope| {
        let attackers = [(); ATTACKERS].map(|()| {
            let random = random.fork();
            scope.spawn(move || attack(addresses, random, end, generate))
        });
        let tenants = ordinary.iter().map(|token| {
            scope.spawn(|| {
                let rounds = until_end().inspect(|&round: &usize| {
                    ordinary_round(&addresses[round % NODES], token, round);
                    sleep(Duration::from_millis(300));
                });
                rounds.count()
            })
        });
        let tenants: Vec<_> = tenants.collect();
        for number in until_end() {
            sleep(Duration::from_secs(5));
            create(
                &format!("ordinary:{PASSWORD}@{}", addresses[number % NODES]),
                &format!("new{number}"),
            );
        }
        let requests: u64 = attackers.map(|it| it.join().unwrap()).iter().sum();
        let rounds: usize = tenants.into_iter().map(|it| it.join().unwrap()).sum();
        println!("{requests} hostile requests, {rounds} ordinary rounds");
        wal_tests::count("Hostile load: requests", requests);
    });
    assert_within_limit(&mut cluster, &cgroups);
}
