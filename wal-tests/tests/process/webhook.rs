//! `--cdc-config` with real processes. `cluster/webhook.rs` has the tests that need a long time.

use std::fs::{self, File};
use std::process::Command;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rcgen::SanType;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use wal_tests::certificates::{CertificateAuthority, Files};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::webhook::{Mode, Receiver};
use wal_tests::{process, scratch};

use super::flags::assert_rejected;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)";
/// Without the webhook, these flags make `POST /snapshot` purge all but the last MiB of the log.
const SHORT_LOG: [&str; 4] = [
    "-log-segment=1048576",
    "-log-tail=0",
    "-log-catch-up=0",
    "-cdc-retention=0",
];

/// Starts a cluster with a configuration file. `config` overrides settings that suit a test.
pub(super) fn start(
    nodes: usize,
    receiver: &Receiver,
    config: &Value,
    flags: &[&str],
) -> ProcessCluster {
    let mut settings = json!({
        "endpoint": format!("http://{}/", receiver.address()),
        "max_batch_delay": 10_000_000,
        "transmit_min_backoff": 100_000_000,
        "transmit_timeout": "1m",
    });
    for (name, value) in config.as_object().unwrap() {
        settings[name] = value.clone();
    }
    let mut cluster = ProcessCluster::prepare(nodes, &Formation::Join, flags);
    let file = cluster.data_dir(0).with_file_name("cdc.json");
    fs::write(&file, settings.to_string()).unwrap();
    for node in 0..nodes {
        let flag = format!("-cdc-config={}", file.display());
        cluster.arguments(node).insert(0, flag);
    }
    cluster.start_all(&Formation::Join);
    cluster
}

/// Commits idempotent SQL, and returns its Raft index.
#[track_caller]
fn commit(cluster: &mut ProcessCluster, sql: &str) -> u64 {
    let outcome = cluster.wait("a commit", |cluster| {
        let node = (0..cluster.size()).find(|&node| cluster.serving(node));
        match cluster
            .client()
            .execute_sql(cluster.address(node.unwrap()), sql)
        {
            outcome @ Outcome::Completed(_) => Ok(outcome),
            other => Err(format!("{other:?}")),
        }
    });
    outcome.expect_success().raft_index.unwrap_or(0)
}

#[track_caller]
fn insert(cluster: &mut ProcessCluster, id: u64) -> u64 {
    let sql = format!("{CREATE}; INSERT OR IGNORE INTO t VALUES({id}, 'x')");
    commit(cluster, &sql)
}

/// Writes about 4 MiB of log in a table that the tests filter out, and checkpoints every node.
#[track_caller]
fn fill_log(cluster: &mut ProcessCluster) {
    for _ in 0..8 {
        let sql = "CREATE TABLE IF NOT EXISTS filler(v); \
                   INSERT INTO filler VALUES(randomblob(256 * 1024))";
        commit(cluster, sql);
    }
    for node in 0..cluster.size() {
        let (client, address) = (cluster.client(), cluster.address(node));
        // The response does not matter, because the callers check what was purged.
        let _ = client.post(address, "/snapshot", "text/plain", b"");
    }
}

fn get(cluster: &ProcessCluster, path: &str) -> Result<Value, String> {
    cluster.client().json(cluster.address(0), path)
}

/// Waits until the response of the first node to `path` contains `text`.
#[track_caller]
fn wait_shown(cluster: &mut ProcessCluster, path: &str, text: &str) {
    cluster.wait(text, |cluster| {
        let response = cluster.client().get(cluster.address(0), path);
        let body = response.map_err(|error| error.to_string())?.body;
        body.contains(text).then_some(()).ok_or(body)
    });
}

#[test]
fn messages_have_rqlite_format() {
    let receiver = Receiver::start(Mode::Up, None);
    let url = format!("http://{}/hook", receiver.address());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-cdc-config", &url]);
    let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    // The very first write must be captured.
    let first = insert(&mut cluster, 1);
    let statements = json!([
        "CREATE TABLE k(a TEXT PRIMARY KEY, b, c, d, e) WITHOUT ROWID",
        "INSERT INTO k VALUES('\"\u{e9}', 9223372036854775807, 1.5, x'00ff', NULL)",
        "UPDATE t SET id = 2, v = 1e300",
        "SAVEPOINT s; INSERT INTO t VALUES(7, 'undone'); ROLLBACK TO s; RELEASE s",
        "REPLACE INTO t VALUES(2, 3.0)",
    ]);
    let second = cluster.client().execute(cluster.address(0), &statements);
    let second = second.expect_success().raft_index.unwrap();
    commit(&mut cluster, "CREATE TABLE IF NOT EXISTS only_ddl(v)");
    let third = insert(&mut cluster, 9);
    cluster.wait("delivery", |_| receiver.has_reached(9));
    let expected = r#"[
        {"op":"INSERT","table":"t","new_row_id":1,"after":{"id":1,"v":"x"}},
        {"op":"INSERT","table":"k",
         "after":{"a":"\"\u00e9","b":9223372036854775807,"c":1.5,"d":"AP8=","e":null}},
        {"op":"UPDATE","table":"t","new_row_id":2,"old_row_id":1,
         "before":{"id":1,"v":"x"},"after":{"id":2,"v":1e300}},
        {"op":"DELETE","table":"t","old_row_id":2,"before":{"id":2,"v":1e300}},
        {"op":"INSERT","table":"t","new_row_id":2,"after":{"id":2,"v":3}},
        {"op":"INSERT","table":"t","new_row_id":9,"after":{"id":9,"v":"x"}}]"#;
    let expected: Vec<Value> = serde_json::from_str(expected).unwrap();
    assert_eq!(receiver.events(), expected);
    let messages = receiver.messages();
    let indexes: Vec<_> = messages.iter().map(|it| it["index"].clone()).collect();
    assert_eq!(indexes, [first, second, third]);
    let time_ms = messages[0]["commit_timestamp"].as_u64().unwrap();
    assert!((time_ms / 1000).abs_diff(started.as_secs()) < 86_400);
    let (head, body) = &receiver.requests()[0];
    assert_eq!((head.method.as_str(), head.uri.path()), ("POST", "/hook"));
    assert_eq!(head.headers["content-type"], "application/json");
    assert_eq!(
        (&body["node_id"], body.get("service_id")),
        (&json!("node1"), None)
    );
    cluster.wait("the acknowledgement", |cluster| {
        let index = get(cluster, "/status?key=changes.acknowledged_index")?;
        (index.as_u64() >= Some(third))
            .then_some(())
            .ok_or(index.to_string())
    });
    let status = get(&cluster, "/status?key=cdc").unwrap();
    assert!(status["highwater_mark"].as_u64() >= Some(third), "{status}");
    let counters = &get(&cluster, "/debug/vars").unwrap()["cdc.service"];
    assert!(
        counters["num_events_tx_ok"].as_u64() > Some(0),
        "{counters}"
    );
    wait_shown(
        &mut cluster,
        "/metrics",
        "\nwallaby_cdc_service_gaps_total 0\n",
    );
}

#[test]
fn url_secrets_reach_only_the_receiver() {
    let receiver = Receiver::start(Mode::Failing, None);
    let url = format!("http://u:p%40s3cret@{}/s3cret?k=s3cret", receiver.address());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-cdc-config", &url]);
    insert(&mut cluster, 1);
    wait_shown(&mut cluster, "/status?key=health", "status 500");
    for path in ["/status", "/debug/vars"] {
        let shown = get(&cluster, path).unwrap().to_string();
        assert!(
            shown.contains(&receiver.address()) && !shown.contains("s3cret"),
            "{shown}"
        );
    }
    receiver.set(Mode::Up);
    cluster.wait("delivery", |_| receiver.has_reached(1));
    assert!(!cluster.log_text(0).contains("s3cret"));
    let (head, _) = &receiver.requests()[0];
    assert_eq!(head.uri, "/s3cret?k=s3cret");
    assert_eq!(head.headers["authorization"], "Basic dTpwQHMzY3JldA==");
}

#[test]
fn stdout_gets_one_line_per_batch() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-cdc-config=stdout"]);
    let file = cluster.data_dir(0).with_file_name("stdout");
    let mut node = Command::new(process::binary())
        .args(["serve", "-die-with-parent", &std::process::id().to_string()])
        .args(cluster.arguments(0).clone())
        .stdout(File::create(&file).unwrap())
        .stderr(File::create(cluster.log_file(0)).unwrap())
        .spawn()
        .unwrap();
    cluster.wait_ready(0);
    let sql = format!("{CREATE}; INSERT INTO t VALUES(1, char(10))");
    let outcome = cluster.client().execute_sql(cluster.address(0), &sql);
    let index = outcome.expect_success().raft_index.unwrap();
    let body: Value = cluster.wait("a line", |_| {
        let text = fs::read_to_string(&file).unwrap();
        let (line, _) = text.split_once('\n').ok_or(text.clone())?;
        Ok(serde_json::from_str(line).unwrap())
    });
    node.kill().unwrap();
    node.wait().unwrap();
    assert_eq!(body["payload"][0]["index"], index);
    assert_eq!(body["payload"][0]["events"][0]["after"]["v"], "\n");
}

/// The file has every field, in the forms that rqlite's documentation shows.
#[test]
fn filtered_rowids_arrive_over_mutual_tls() {
    let authority = CertificateAuthority::new("webhook");
    let files = Files::new(&authority);
    let receiver = Receiver::start(Mode::Up, Some(authority.server()));
    let config = json!({
        "endpoint": format!("https://{}/", receiver.address()),
        "service_id": "shop",
        "row_ids_only": true,
        "table_filter": "^(t|heap)$",
        "tls": {
            "ca_cert_file": files.authority,
            "cert_file": files.certificate,
            "key_file": files.key,
            "insecure_skip_verify": false,
            "server_name": "localhost",
        },
        "max_batch_size": 2,
        "max_batch_delay": "1h",
        "high_watermark_interval": "250ms",
        "transmit_max_retries": 1000,
        "transmit_retry_policy": "ExponentialRetryPolicy",
        "transmit_min_backoff": "100ms",
        "transmit_max_backoff": "1s",
    });
    let mut cluster = start(1, &receiver, &config, &[]);
    for sql in [
        "CREATE TABLE heap(v); INSERT INTO heap(rowid) VALUES(5)",
        "CREATE TABLE other(v); INSERT INTO other(rowid) VALUES(6)",
        // Renumbers the rows of both tables.
        "VACUUM",
    ] {
        commit(&mut cluster, sql);
    }
    let (_, body) = cluster.wait("a full batch", |_| {
        receiver
            .requests()
            .into_iter()
            .next()
            .ok_or_else(String::new)
    });
    assert_eq!(body["service_id"], "shop");
    let event = json!({"op": "INSERT", "table": "heap", "new_row_id": 5});
    assert_eq!(receiver.events(), [event]);
    assert_eq!(body["payload"][1]["reset"], "vacuum", "{body}");
}

#[test]
fn receiver_certificate_is_verified() {
    let authority = CertificateAuthority::new("webhook");
    let files = Files::new(&authority);
    let pair = authority.issue_as("receiver", |params| {
        params.subject_alt_names = vec![SanType::DnsName("receiver.test".try_into().unwrap())];
    });
    let chain = vec![CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    let provider = wallaby_tls::crypto_provider();
    let server =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let server = server
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let server = Arc::new(server.unwrap());
    for (tls, is_trusted) in [
        (
            json!({"ca_cert_file": files.authority, "server_name": "receiver.test"}),
            true,
        ),
        (json!({"ca_cert_file": files.authority}), false),
        (json!({"server_name": "receiver.test"}), false),
        (json!({"insecure_skip_verify": true}), true),
    ] {
        let receiver = Receiver::start(Mode::Up, Some(Arc::clone(&server)));
        let endpoint = format!("https://{}/", receiver.address());
        let mut cluster = start(
            1,
            &receiver,
            &json!({"endpoint": endpoint, "tls": tls}),
            &[],
        );
        insert(&mut cluster, 1);
        if is_trusted {
            cluster.wait("delivery", |_| receiver.has_reached(1));
        } else {
            cluster.wait_log(0, "invalid peer certificate");
            assert!(receiver.requests().is_empty(), "{tls}");
        }
    }
}

#[test]
fn changes_survive_leader_kill_and_full_restart() {
    let receiver = Receiver::start(Mode::Up, None);
    let mut cluster = start(3, &receiver, &json!({"table_filter": "^t$"}), &SHORT_LOG);
    insert(&mut cluster, 1);
    cluster.wait("delivery", |_| receiver.has_reached(1));
    receiver.set(Mode::Failing);
    insert(&mut cluster, 2);
    let leader = cluster.wait_leader();
    cluster.kill(leader);
    insert(&mut cluster, 3);
    receiver.set(Mode::Up);
    cluster.wait("delivery by the next leader", |_| receiver.has_reached(3));
    cluster.start_node(leader);
    cluster.wait_ready(leader);
    receiver.set(Mode::Failing);
    insert(&mut cluster, 4);
    let fifth = insert(&mut cluster, 5);
    fill_log(&mut cluster);
    insert(&mut cluster, 6);
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start_node(node));
    receiver.set(Mode::Up);
    cluster.wait("delivery after the restart", |_| receiver.has_reached(6));
    assert_eq!(receiver.rowids(), [1, 2, 3, 4, 5, 6]);
    assert!(
        receiver
            .messages()
            .iter()
            .all(|it| it.get("reset").is_none())
    );
    // Only the backlog kept the log.
    cluster.wait_all_ready();
    wait_purged(&mut cluster, fifth);
    cluster.assert_healthy_logs();
}

/// Writes until the first node has purged its log beyond `index`.
#[track_caller]
fn wait_purged(cluster: &mut ProcessCluster, index: u64) {
    for _ in 0..20 {
        fill_log(cluster);
        let purged = get(cluster, "/status?key=wallaby.purged_index");
        if purged.is_ok_and(|purged| purged.as_u64() > Some(index)) {
            return;
        }
    }
    cluster.wait_purged_beyond(0, index);
}

#[test]
fn backlog_limit_causes_a_reported_gap() {
    let receiver = Receiver::start(Mode::Down, None);
    let flags = [&SHORT_LOG[..], &["-cdc-max-backlog=1048576"]].concat();
    let mut cluster = start(1, &receiver, &json!({"table_filter": "^t$"}), &flags);
    let lost = insert(&mut cluster, 1);
    wait_purged(&mut cluster, lost);
    // The restart discards the changes that were already read into memory.
    assert!(cluster.stop(0).success());
    cluster.start_node(0);
    wait_shown(
        &mut cluster,
        "/status?key=health",
        "The webhook skipped the changes",
    );
    // The notice must survive a restart too.
    cluster.kill(0);
    cluster.start_node(0);
    insert(&mut cluster, 2);
    receiver.set(Mode::Up);
    cluster.wait("delivery", |_| receiver.has_reached(2));
    let notice = &receiver.messages()[0];
    assert_eq!(
        (&notice["reset"], &notice["events"]),
        (&json!("gap"), &json!([]))
    );
    assert!(notice["index"].as_u64() >= Some(lost), "{notice}");
    assert_eq!(receiver.rowids(), [2]);
    let counters = &get(&cluster, "/debug/vars").unwrap()["cdc.service"];
    assert!(counters["gaps"].as_u64() > Some(0), "{counters}");
}

#[test]
fn dropped_batch_is_reported() {
    let receiver = Receiver::start(Mode::Failing, None);
    let mut cluster = start(1, &receiver, &json!({"transmit_max_retries": 3}), &[]);
    let dropped = insert(&mut cluster, 1);
    wait_shown(
        &mut cluster,
        "/status?key=health",
        "The webhook dropped changes",
    );
    receiver.set(Mode::Up);
    let notice = cluster.wait("the notice", |_| {
        receiver.messages().pop().ok_or_else(String::new)
    });
    assert_eq!(
        (&notice["reset"], &notice["index"]),
        (&json!("dropped"), &json!(dropped))
    );
    insert(&mut cluster, 2);
    cluster.wait("delivery", |_| receiver.has_reached(2));
    assert_eq!(receiver.rowids(), [2]);
    let counters = &get(&cluster, "/debug/vars").unwrap()["cdc.service"];
    assert_eq!(counters["dropped_failed_to_send"], 1);
}

#[test]
fn spooled_commit_is_one_message_and_can_be_retried() {
    let receiver = Receiver::start(Mode::Failing, None);
    let mut cluster = start(1, &receiver, &json!({}), &[]);
    let sql = format!(
        "{CREATE}; WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) \
         INSERT OR IGNORE INTO t SELECT i, printf('%02000d', i) FROM n"
    );
    commit(&mut cluster, &sql);
    cluster.wait_log(0, "status 500");
    receiver.set(Mode::Up);
    cluster.wait("delivery", |_| receiver.has_reached(3000));
    assert_eq!(receiver.messages().len(), 1);
    let values = receiver
        .events()
        .into_iter()
        .map(|it| it["after"]["v"].clone());
    assert!(values.eq((1..=3000).map(|id| json!(format!("{id:02000}")))));
}

#[test]
fn invalid_configuration_is_rejected() {
    let dir = scratch::on_disk();
    let file = dir.path().join("cdc.json");
    let flag = ["-cdc-config", file.to_str().unwrap()];
    assert_rejected(
        &flag,
        "-cdc-config: expected a URL, stdout or a JSON file, but cannot read",
    );
    assert_rejected(
        &["-cdc-config=ftp://host"],
        "must be an http:// or https:// URL",
    );
    for (config, expected) in [
        (json!([]), "must contain a JSON object"),
        (json!({}), "must be an http:// or https:// URL"),
        (
            json!({"table_filtre": "t"}),
            "known field is `table_filter`",
        ),
        (
            json!({"endpoint": "stdout", "table_filter": "("}),
            "invalid table_filter",
        ),
        (
            json!({"endpoint": "stdout", "transmit_timeout": "5"}),
            "transmit_timeout must be",
        ),
        (
            json!({"endpoint": "stdout", "transmit_retry_policy": 2}),
            "transmit_retry_policy must",
        ),
        (
            json!({"endpoint": "stdout", "max_batch_size": -1}),
            "max_batch_size must be",
        ),
        (
            json!({"transmit_min_backoff": "2s", "transmit_max_backoff": "1s"}),
            "must be at most",
        ),
        (
            json!({"endpoint": "http://u:secret@a:99999"}),
            "not a valid URL: invalid port number",
        ),
        (
            json!({"endpoint": "http://a", "tls": {"cert_file": "c"}}),
            "both tls.cert_file and",
        ),
        (
            json!({"endpoint": "https://a", "tls": {"key_file": "k"}}),
            "both tls.cert_file and",
        ),
        (
            json!({"endpoint": "https://a", "tls": {"ca_cert_file": "c"}}),
            "tls.ca_cert_file: c: ",
        ),
    ] {
        fs::write(&file, config.to_string()).unwrap();
        assert_rejected(&flag, expected);
    }
}
