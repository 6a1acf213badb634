//! How a request selects its database, and the platform API.

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{OPEN_USERS, api, at, client, create, delete, execute, query, record};
use wal_tests::databases::{token, wait_asleep};

use crate::security::raw::{connect, exchange, post, send};

const WHO: &str = "/db/query?q=SELECT+name+FROM+who";

/// Starts a node on which the default database, `a` and `b` each store their name.
fn node(flags: &[&str]) -> (ProcessCluster, String) {
    let cluster = ProcessCluster::start(1, &Formation::Join, flags);
    let address = cluster.address(0).to_owned();
    create(&address, "a");
    create(&address, "b");
    for name in ["default", "a", "b"] {
        let sql = format!("CREATE TABLE who AS SELECT '{name}' AS name");
        execute(&address, name, &sql);
    }
    (cluster, address)
}

#[test]
fn selectors_name_exactly_one_database() {
    let origin = "-http-allow-origin=https://app.example";
    let (_cluster, address) = node(&["-database-domain=db.example.com", origin, OPEN_USERS]);
    let bearer = format!("Authorization: Bearer {}", token(&address, "a"));
    for (prefix, headers, expected) in [
        ("", &[][..], Ok("default")),
        ("", &["Host: a.localhost"], Ok("default")),
        ("", &["x-namespace: default"], Ok("default")),
        ("/d/a", &[], Ok("a")),
        ("/d/a/", &["x-namespace: a"], Ok("a")),
        ("", &["x-namespace: b"], Ok("b")),
        ("", &["Host: B.db.example.com.:80"], Ok("b")),
        ("", &[&*bearer], Ok("a")),
        ("/d/b", &[&*bearer], Err(404)),
        ("/d/default", &[&*bearer], Err(401)),
        ("/d/a", &["x-namespace: b"], Err(400)),
        ("/d/default", &["Host: a.db.example.com"], Err(400)),
        ("", &["x-namespace: a", "x-namespace: b"], Err(400)),
        ("/d/c", &[], Err(404)),
        ("/d/", &[], Err(404)),
        ("/d/_catalog", &[], Err(404)),
        ("/d/a/d/b", &[], Err(404)),
        ("", &["x-namespace: "], Err(404)),
        ("", &["Host: a.b.db.example.com"], Err(404)),
        ("/d/a", &["Host: adb.example.com"], Err(421)),
    ] {
        let response = send(&address, &format!("GET {prefix}{WHO}"), headers);
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let name = body["results"][0]["values"][0][0].as_str();
        assert_eq!(
            name.ok_or(response.status),
            expected,
            "{prefix} {headers:?}"
        );
    }
    for (line, header, status) in [
        ("POST /d/v2/pipeline", "Accept: */*", 404),
        ("GET /d/a/v2", "Accept: */*", 200),
        ("GET /d/a/metrics", "Accept: */*", 404),
        ("GET /metrics", "x-namespace: a", 200),
        ("DELETE /remove", "x-namespace: a", 404),
    ] {
        assert_eq!(send(&address, line, &[header]).status, status, "{line}");
    }
    let preflight = send(&address, "OPTIONS /d/a/v2/pipeline", &[]);
    let allowed = preflight.header("access-control-allow-headers").unwrap();
    assert!(allowed.contains("Authorization") && allowed.contains("X-Namespace"));
    let url = address.replace("127.0.0.1", "http://a.db.example.com");
    assert_eq!(record(&address, "a")["url"], url);
}

#[test]
fn batons_and_queues_belong_to_one_database_and_survive_sleep() {
    let (mut cluster, address) = node(&["-database-sleep-after=300ms"]);
    let pipeline = |name: &str, baton: &Value| {
        let request = json!({"type": "execute", "stmt": {"sql": "SELECT name FROM who"}});
        let body = json!({"baton": baton, "requests": [request]}).to_string();
        let response = post(&address, &format!("/d/{name}/v2/pipeline"), &[], &body);
        serde_json::from_slice::<Value>(&response.body).unwrap()
    };
    let baton = pipeline("a", &Value::Null)["baton"].take();
    for _ in 0..2 {
        for name in ["a", "b"] {
            let sql = json!([format!("UPDATE who SET name = name || '{name}'")]).to_string();
            let queued = post(&address, &format!("/d/{name}/db/execute?queue"), &[], &sql);
            assert_eq!(queued.status, 200, "{}", queued.text());
        }
        wait_asleep(&mut cluster, &record(&address, "a"));
        wait_asleep(&mut cluster, &record(&address, "b"));
    }
    assert_eq!(query(&address, "b", "SELECT * FROM who"), json!([["bbb"]]));
    let resumed = pipeline("a", &baton);
    let rows = &resumed["results"][0]["response"]["result"]["rows"];
    assert_eq!(rows[0][0]["value"], "aaa", "{resumed}");
    delete(&address, "a");
    assert_eq!(pipeline("a", &baton)["code"], "DATABASE_NOT_FOUND");
    create(&address, "a");
    let resumed = pipeline("a", &baton);
    assert_eq!(
        resumed["results"][0]["error"]["message"],
        "no such table: who"
    );
}

#[test]
fn platform_api_rejects_what_it_cannot_honour() {
    let (mut cluster, address) = node(&[OPEN_USERS]);
    let attach = json!({"permissions": {"read_attach": {"databases": ["b"]}}});
    #[rustfmt::skip]
    let requests = [
        ("POST", "", json!({"name": "a"}), 409),
        ("POST", "", json!({"name": "default"}), 400),
        ("POST", "", json!({"name": "../c"}), 400),
        ("POST", "", json!({"name": "c", "remote_encryption": {}}), 400),
        ("POST", "", json!({"name": "c", "group": "staging"}), 400),
        ("POST", "", json!({"name": "c", "size_limit": "much"}), 400),
        ("POST", "", json!({"name": "c", "seed": {"type": "dump", "url": "x"}}), 400),
        ("GET", "/c", Value::Null, 404),
        ("GET", "?schema=a", Value::Null, 400),
        ("PATCH", "/a/configuration", json!({"block_reads": true}), 400),
        ("PATCH", "/a/configuration", json!({}), 400),
        ("POST", "/a/auth/tokens", attach, 400),
        ("POST", "/a/auth/tokens?expires=1d", json!({}), 400),
        ("POST", "/a/auth/tokens?libsql_level=none", json!({}), 400),
        ("POST", "/a/auth/tokens?expiration=7", json!({}), 400),
        ("POST", "/a/auth/tokens?authorization=ro", json!({}), 400),
        ("POST", "/a/auth/tokens?expiration=2w1d30m", json!({}), 200),
        ("PATCH", "/a/configuration", json!({"size_limit": "2mb"}), 200),
        ("DELETE", "/a/configuration", Value::Null, 404),
        ("DELETE", "/b?purge=false", Value::Null, 200),
    ];
    for (method, path, body, status) in requests {
        let response = api(&address, method, path, &body);
        assert_eq!(response.status, status, "{path} {body}: {}", response.body);
        assert_eq!(response.body.starts_with("{\"error\":"), status != 200);
    }
    assert_eq!(record(&address, "a")["size_limit"], 2_000_000);
    for (path, name) in [("", "a"), ("?deleted", "b")] {
        let list = api(&address, "GET", path, &Value::Null).expect_json();
        let names = list["databases"].as_array().unwrap().iter();
        assert_eq!(names.map(|it| &it["Name"]).collect::<Vec<_>>(), [name]);
    }
    cluster.wait_log(0, "DELETE /v1/organizations/test/databases/b purge=false");
    cluster.wait("the gauges", |_| {
        let metrics = send(&address, "GET /metrics", &[]).text();
        let is_counted = metrics.contains("\nwallaby_databases_deleted 1");
        is_counted.then_some(()).ok_or(metrics)
    });
}

#[test]
fn database_serves_only_after_its_upload() {
    let (_cluster, address) = node(&[]);
    let creation = json!({"name": "c", "seed": {"type": "database_upload"}});
    let _ = api(&address, "POST", "", &creation).expect_json();
    let file = client().download(&at(&address, "a"), "/db/backup").unwrap();
    let upload = |bytes| {
        exchange(
            connect(&address),
            &address,
            "POST /d/c/v1/upload",
            &[],
            bytes,
        )
    };
    upload(b"INSERT INTO missing VALUES(1);").unwrap();
    assert_eq!(send(&address, &format!("GET /d/c{WHO}"), &[]).status, 503);
    assert_eq!(upload(&file.bytes).unwrap().status, 200);
    assert_eq!(upload(&file.bytes).unwrap().status, 400);
    assert_eq!(query(&address, "c", "SELECT * FROM who"), json!([["a"]]));
}
