//! Creating, forking, deleting and undeleting databases.

use std::io::{Read as _, Write as _};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{API, api, at, client, create, delete, execute, query, record};
use wal_tests::databases::{replica_dir, summary, token};
use wal_tests::hrana::{Error, Stream};

use super::tenants::{add, assert_rows, insert, restart, start, wait_replicated, wait_rows};
use crate::security::raw::connect;
use crate::security::users::{UsersFile, as_user, harness_user, user};

fn names(address: &str) -> Vec<Value> {
    let list = api(address, "GET", "", &Value::Null).expect_json();
    let databases = list["databases"].as_array().unwrap().iter();
    databases.map(|it| it["Name"].clone()).collect()
}

fn query_status(address: &str, name: &str) -> u16 {
    let response = client().get(&at(address, name), "/db/query?q=SELECT+1");
    response.unwrap().status
}

#[track_caller]
fn wait_unknown(cluster: &mut ProcessCluster, node: usize, name: &str) {
    cluster.wait("status 404", |cluster| {
        match query_status(cluster.address(node), name) {
            404 => Ok(()),
            status => Err(status.to_string()),
        }
    });
}

#[test]
fn cluster_without_databases_has_no_catalog() {
    let cluster = start(1);
    let address = cluster.address(0);
    assert_eq!(names(address), [""; 0]);
    assert_eq!(query_status(address, "acme"), 404);
    assert_eq!(api(address, "DELETE", "/acme", &Value::Null).status, 404);
    let invalid = api(address, "POST", "", &json!({ "name": "../acme" }));
    assert_eq!(invalid.status, 400);
    assert!(summary(address).is_err());
    assert!(!cluster.data_dir(0).join("databases").exists());
}

#[test]
fn any_node_creates_forks_deletes_and_undeletes() {
    // One of four nodes has no replica.
    let mut cluster = start(4);
    let nodes = cluster.addresses();
    // These requests also race to found the catalog.
    let mut statuses = std::thread::scope(|scope| {
        let create = |node: usize| {
            let address = &nodes[node];
            scope.spawn(move || api(address, "POST", "", &json!({ "name": "acme" })).status)
        };
        [0, 1, 2, 3].map(create).map(|it| it.join().unwrap())
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 409, 409, 409]);
    execute(&nodes[1], "acme", "CREATE TABLE t AS SELECT 'first' AS v");
    let fork = json!({ "name": "fork", "seed": { "type": "database", "name": "acme" } });
    let _ = api(&nodes[2], "POST", "", &fork).expect_json();
    insert(&cluster, 3, "fork", "forked");
    insert(&cluster, 0, "acme", "second");
    for (node, address) in nodes.iter().enumerate() {
        assert_eq!(names(address), ["acme", "fork"]);
        assert_rows(&cluster, node, "acme", &["first", "second"]);
        assert_rows(&cluster, node, "fork", &["first", "forked"]);
    }

    delete(&nodes[3], "acme");
    assert_eq!(query_status(&nodes[3], "acme"), 404);
    (0..4).for_each(|node| wait_unknown(&mut cluster, node, "acme"));
    (0..4).for_each(|node| cluster.kill(node));
    restart(&mut cluster, &[0, 1, 2, 3]);
    wait_rows(&mut cluster, 0, "fork", &["first", "forked"]);
    assert_eq!(names(&nodes[0]), ["fork"]);
    let _ = api(&nodes[1], "POST", "/acme/undelete", &json!({})).expect_json();
    assert_rows(&cluster, 2, "acme", &["first", "second"]);
    cluster.assert_healthy_logs();
}

#[test]
fn reused_name_is_another_database() {
    let cluster = start(1);
    let (address, old) = (cluster.address(0), add(&cluster, "acme"));
    let (acme, old_token) = (at(address, "acme"), token(address, "acme"));
    let read = || {
        Stream::new()
            .with_token(&old_token)
            .execute(&acme, "SELECT 1")
    };
    read().unwrap();
    let mut stream = Stream::new();
    stream.execute(&acme, "BEGIN").unwrap();
    stream.execute(&acme, "CREATE TABLE late(v)").unwrap();

    let _ = api(address, "DELETE", "/acme?purge", &Value::Null).expect_json();
    create(address, "acme");
    assert_ne!(record(address, "acme")["DbId"], old["DbId"]);
    let denied = read().unwrap_err();
    assert!(
        matches!(denied, Error::Status { status: 401, .. }),
        "{denied:?}"
    );
    stream.execute(&acme, "COMMIT").unwrap_err();
    let tables = query(address, "acme", "SELECT name FROM sqlite_schema");
    assert_eq!(tables, json!([]));
}

#[test]
fn purge_reaches_a_node_that_was_down() {
    let mut cluster = start(3);
    let old = add(&cluster, "acme");
    wait_replicated(&mut cluster, &["acme"]);
    assert!(cluster.stop(2).success());
    let _ = api(cluster.address(0), "DELETE", "/acme?purge", &Value::Null).expect_json();
    // Databases can also be created meanwhile.
    add(&cluster, "other");
    restart(&mut cluster, &[2]);
    cluster.wait("the files to be removed", |cluster| {
        let left = (0..3).find(|&node| replica_dir(cluster, node, &old).exists());
        left.map_or(Ok(()), |node| Err(format!("node {} has them", node + 1)))
    });
    wait_unknown(&mut cluster, 2, "acme");
    wait_replicated(&mut cluster, &["other"]);
    cluster.assert_healthy_logs();
}

#[test]
fn repeated_purge_spares_an_older_database_of_that_name() {
    let cluster = start(1);
    let status = |method, path| api(cluster.address(0), method, path, &json!({})).status;
    let _ = add(&cluster, "acme");
    insert(&cluster, 0, "acme", "older");
    assert_eq!(status("DELETE", "/acme"), 200);
    let _ = add(&cluster, "acme");
    assert_eq!(
        [(); 2].map(|()| status("DELETE", "/acme?purge")),
        [200, 400]
    );
    assert_eq!(status("POST", "/acme/undelete"), 200);
    assert_rows(&cluster, 0, "acme", &["acme", "older"]);
}

#[test]
fn interrupted_create_does_not_claim_that_the_database_exists() {
    let [ann, bob] = ["ann", "bob"].map(|name| user(name, &["databases"]));
    let users = UsersFile::new(&json!([harness_user(), ann, bob]));
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", users.text()]);
    for name in ["ann", "bob"] {
        let (mut socket, login) = (connect(cluster.address(0)), as_user(name));
        let headers = "Host: localhost\r\nExpect: 100-continue\r\nContent-Length: 15";
        write!(
            socket,
            "POST {API} HTTP/1.1\r\n{login}\r\n{headers}\r\n\r\n"
        )
        .unwrap();
        // The handler is running once it asks for the body.
        let mut interim = [0; 25];
        socket.read_exact(&mut interim).unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        match name {
            "ann" => users.replace(&json!([harness_user(), bob]).to_string()),
            _ => assert!(cluster.stop(0).success()),
        }
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 503"), "{name}: {response}");
        assert!(response.contains(r#"{"error":"#), "{name}: {response}");
    }
    assert!(!cluster.data_dir(0).join("databases").exists());
}
