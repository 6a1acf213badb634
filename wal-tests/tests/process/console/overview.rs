//! The events and metrics behind the Overview page.

use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{client, create, delete, execute, query, record, wait_asleep};
use wal_tests::mount::Mount;
use wal_tests::subprocess::with_private_network;
use wal_tests::third_party::Setup;

use super::query::Console;
use crate::security::users::{UsersFile, harness_user, user};

/// The events of one kind as `DATABASE: TEXT`, newest first.
pub(crate) fn events(address: &str, kind: &str) -> Vec<String> {
    let listed = client().json(address, "/wallaby/events").unwrap();
    let events = listed["events"].as_array().unwrap().iter();
    let describe = |event: &Value| {
        let database = event["database"].as_str().unwrap_or("cluster");
        format!("{database}: {}", event["text"].as_str().unwrap())
    };
    events
        .filter(|it| it["kind"] == kind)
        .map(describe)
        .collect()
}

/// Kills the leader of a new cluster `delay` after a schema change. Returns the cluster and that
/// node, if the event has reached another node.
fn kill_leader_after_event(delay: Duration) -> Option<(ProcessCluster, usize)> {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let follower = cluster.address((leader + 1) % 3).to_owned();
    let sql = "BEGIN; CREATE TABLE undone(a); ROLLBACK; CREATE TABLE t(a DEFAULT 'secret')";
    execute(&follower, "default", sql);
    std::thread::sleep(delay);
    cluster.kill(leader);
    (!events(&follower, "schema").is_empty()).then_some((cluster, leader))
}

#[test]
fn events_outlive_the_leader_that_recorded_them() {
    // The delivery cannot be polled: a node that is asked for events fetches them from a running
    // leader, and pausing the leader breaks the connections on which it is about to send them.
    let mut delays = [1, 4, 16].into_iter().map(Duration::from_secs);
    let (mut cluster, old) = delays.find_map(kill_leader_after_event).unwrap();
    let survivors = [1, 2].map(|step| cluster.address((old + step) % 3).to_owned());
    let new = cluster.wait_leader_other_than(old);
    let name = format!("node{}", old + 1);
    assert_eq!(client().remove(&survivors[0], &name).unwrap().status, 200);
    for address in &survivors {
        assert_eq!(events(address, "schema"), ["default: CREATE TABLE t"]);
        let elections = events(address, "election");
        let elected = format!("cluster: node node{} became the leader", new + 1);
        assert!(elections[0].starts_with(&elected), "{elections:?}");
        let members = events(address, "membership");
        assert_eq!(members[0], format!("cluster: node {name} was removed"));
        let joins = members
            .iter()
            .filter(|it| it.ends_with("node3 became a voter"));
        assert_eq!(joins.count(), 1, "{members:?}");
    }
}

#[test]
fn events_survive_a_rolling_restart() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    execute(cluster.address(0), "default", "CREATE TABLE t(a)");
    let lists = |address: &str| ["schema", "membership"].map(|kind| events(address, kind));
    // The node that stops last must have them, because the others fetch them in the background.
    let before = lists(cluster.address(2));
    assert!(before.iter().all(|it| !it.is_empty()), "{before:?}");
    for node in 0..3 {
        cluster.kill(node);
        cluster.start_node(node);
        cluster.wait_all_ready();
    }
    assert_eq!(lists(cluster.address(2)), before);
}

#[test]
fn tenant_neither_sees_nor_displaces_other_events() {
    let mut tenant = user("tenant", &["status", "query"]);
    tenant["databases"] = json!(["acme", "default"]);
    let users = UsersFile::new(&json!([harness_user(), user("admin", &["all"]), tenant]));
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", users.text()]);
    let anonymous = cluster.address(0);
    let [admin, tenant] = ["admin", "tenant"].map(|it| format!("{it}:{it}-secret@{anonymous}"));
    create(&admin, "acme");
    create(&admin, "rival");
    execute(&admin, "default", "CREATE TABLE d(a)");
    execute(&admin, "acme", "CREATE TABLE a(a)");
    let flood = "CREATE TABLE r(a); DROP TABLE r;".repeat(600);
    let loaded = client().post(&admin, "/d/rival/db/load", "text/plain", flood.as_bytes());
    assert_eq!(loaded.unwrap().status, 200);
    let own = ["acme: CREATE TABLE a", "default: CREATE TABLE d"];
    assert_eq!(events(&admin, "schema")[25..], own);
    assert_eq!(events(&admin, "load"), ["rival: run an SQL script"]);
    assert_eq!(events(&tenant, "schema"), own);
    assert!(events(&tenant, "load").is_empty() && events(anonymous, "schema").is_empty());
    assert_eq!(events(anonymous, "election").len(), 1);
    delete(&admin, "acme");
    create(&admin, "acme");
    assert_eq!(events(&tenant, "schema"), own[1..]);
}

#[test]
fn history_has_the_requests_of_each_node() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    let busy = cluster.address(1).to_owned();
    create(&busy, "acme");
    for name in ["default", "acme"] {
        execute(&busy, name, "CREATE TABLE t(a)");
        assert_eq!(query(&busy, name, "SELECT 1"), json!([[1]]));
    }
    drop(client().query(&busy, "none", "SELECT * FROM missing"));
    for sql in ["SELECT 1", "INSERT INTO t VALUES(1)", "SELECT missing"] {
        let body = json!({ "stmt": { "sql": sql } });
        client()
            .send("POST", &busy, "/v1/execute", &[], &body)
            .unwrap();
    }
    cluster.kill(2);
    let totals = |node: &Value| {
        ["read_requests", "write_requests", "errors"].map(|field| {
            let points = node["points"].as_array().into_iter().flatten();
            points.filter_map(|it| it[field].as_u64()).sum::<u64>()
        })
    };
    let other = |history: &Value, id: &str| {
        let mut others = history["others"].as_array().unwrap().iter();
        others.find(|it| it["id"] == id).unwrap().clone()
    };
    let history = cluster.wait("the samples", |it| {
        let history = client().json(it.address(0), "/wallaby/history")?;
        let is_complete = totals(&other(&history, "node2")) == [4, 3, 2];
        is_complete
            .then(|| history.clone())
            .ok_or(history.to_string())
    });
    assert_eq!(totals(&history), [0; 3]);
    assert_eq!(other(&history, "node3")["points"], Value::Null);
    for field in ["memory_bytes", "data_bytes", "free_bytes"] {
        assert!(history["points"][0][field].as_u64() > Some(0), "{history}");
    }
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn page_shows_charts_and_events() {
    with_private_network(|| {
        let setup = Setup::new("the overview in the console");
        let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
        execute(cluster.address(0), "default", "CREATE TABLE \"<b>\"(a)");
        let Some(mut page) = super::opened(&setup, &mut cluster, "overview") else {
            return;
        };
        page.wait_text(&mut cluster, "<b>");
        page.wait_text(&mut cluster, "Write latency, p99");
        let span = page.evaluate("document.getElementById('history-span').innerText");
        assert_ne!(span.unwrap(), "15 minutes");
        page.evaluate("location.hash = 'recovery'").unwrap();
        page.wait_text(&mut cluster, "This node has no archive");
    });
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn named_database_shows_its_size_and_its_mounts() {
    const SIZE: &str = "#databases-list [data-head=Size]";
    with_private_network(|| {
        Console::with(&["-database-sleep-after", "1s"], |it| {
            create(&it.address, "acme");
            execute(
                &it.address,
                "acme",
                "CREATE TABLE t AS SELECT zeroblob(300000)",
            );
            let acme = record(&it.address, "acme");
            wait_asleep(&mut it.cluster, &acme);
            it.open("", "#databases");
            it.shows(SIZE, &["300 KiB"]);
            assert!(!wal_tests::databases::is_open(&it.cluster, 0, &acme));
            if Mount::is_available() {
                let flags = ["-database", "acme", "-name", "web"];
                let _mount = Mount::start(&it.cluster.addresses(), &flags);
                it.click("#pages [href$=overview]");
                it.shows("#mounts td:nth-child(-n + 2)", &["web", "acme"]);
                execute(&it.address, "acme", "CREATE TABLE u(a)");
                it.click("#pages [href$=databases]");
                it.shows(SIZE, &["304 KiB"]);
            }
        });
    });
}
