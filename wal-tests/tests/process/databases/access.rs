//! Tokens and limited users, in the hands of a hostile tenant.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{API, OPEN_USERS, api, client, create, delete, execute, query, token};
use wallaby_http::server::routes::ROUTES;

use crate::security::raw::{RawResponse, basic, connect, post, send};
use crate::security::users::{UsersFile, as_user, harness_user, user};

const SELECT: &str = "SELECT owner FROM t";
const INSERT: &str = "INSERT INTO t VALUES ('intruder')";

/// Starts a cluster in which `default`, `acme` and `rival` each hold their own name. Also returns
/// the address for the administrator.
fn tenants(nodes: usize, flags: &[&str]) -> (ProcessCluster, String) {
    let cluster = ProcessCluster::start(nodes, &Formation::Join, flags);
    let admin = format!("admin:admin-secret@{}", cluster.address(0));
    create(&admin, "acme");
    create(&admin, "rival");
    for name in ["default", "acme", "rival"] {
        fill(&admin, name);
    }
    (cluster, admin)
}

fn fill(admin: &str, name: &str) {
    let sql = format!("CREATE TABLE t AS SELECT '{name}' AS owner");
    execute(admin, name, &sql);
}

fn users() -> UsersFile {
    let with = |name, perms: &[&str], databases: &[&str]| {
        let mut user = user(name, perms);
        user["databases"] = json!(databases);
        user
    };
    UsersFile::new(&json!([
        harness_user(),
        user("admin", &["all"]),
        user("signup", &["databases"]),
        user("old", &["query", "execute"]),
        with("one", &["all"], &["acme"]),
        with("two", &["all"], &["acme", "default"]),
        with("any", &["query"], &["*"]),
    ]))
}

#[track_caller]
fn assert_unchanged(admin: &str) {
    for name in ["default", "acme", "rival"] {
        assert_eq!(query(admin, name, SELECT), json!([[name]]));
    }
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

/// Issues a token for `acme`, and returns its header.
fn issue(admin: &str, options: &str) -> String {
    let path = format!("/acme/auth/tokens?{options}");
    let issued = api(admin, "POST", &path, &json!({})).expect_json();
    bearer(issued["jwt"].as_str().unwrap())
}

fn run(address: &str, path: &str, header: &str, sql: &str) -> RawResponse {
    post(address, path, &[header], &json!([sql]).to_string())
}

#[track_caller]
fn parse(response: &RawResponse) -> Value {
    assert_eq!(response.status, 200, "{}", response.text());
    serde_json::from_slice(&response.body).unwrap()
}

/// The name of the database that a query reaches, or else the status.
fn reached(address: &str, prefix: &str, header: &str) -> String {
    let response = run(address, &format!("{prefix}/db/query"), header, SELECT);
    if response.status != 200 {
        return response.status.to_string();
    }
    let name = parse(&response)["results"][0]["values"][0][0].take();
    name.as_str().map_or_else(|| response.text(), str::to_owned)
}

fn pipeline(baton: &Value, statements: &[&str]) -> String {
    let request = |sql| json!({"type": "execute", "stmt": {"sql": sql}});
    let requests: Vec<_> = statements.iter().map(request).collect();
    json!({"baton": baton, "requests": requests}).to_string()
}

#[track_caller]
fn wait_rejected(cluster: &mut ProcessCluster, header: &str, reason: &str) {
    for address in cluster.addresses() {
        cluster.wait("the token to be rejected", |_| {
            let response = run(&address, "/db/query?level=none", header, SELECT);
            let is_rejected = response.status == 401 && response.text().contains(reason);
            is_rejected.then_some(()).ok_or_else(|| response.text())
        });
    }
}

#[test]
fn credentials_reach_only_their_databases() {
    let users = users();
    let (cluster, admin) = tenants(1, &["-auth", users.text()]);
    let (address, jwt) = (cluster.address(0), token(&admin, "acme"));
    let prefixes = ["", "/d/acme", "/d/rival", "/d/ghost"];
    for (header, expected) in [
        (bearer(&jwt), "acme acme 404 404"),
        (basic("admin", &jwt), "acme acme 404 404"),
        (basic(&jwt, ""), "acme acme 404 404"),
        (as_user("one"), "acme acme 404 404"),
        (as_user("two"), "default acme 404 404"),
        (as_user("old"), "default 404 404 404"),
        (as_user("any"), "default acme rival 404"),
        (as_user("admin"), "default acme rival 404"),
        (basic("one", "wrong"), "401 401 401 401"),
        (bearer("anonymous"), "401 401 401 401"),
    ] {
        let found = prefixes.map(|prefix| reached(address, prefix, &header));
        assert_eq!(found.join(" "), expected, "{header}");
    }
    // Anonymous clients may back up the default database.
    assert_eq!(send(address, "GET /d/acme/db/backup", &[]).status, 401);
    for header in [bearer(&jwt), as_user("one"), bearer("anonymous")] {
        assert_ne!(reached(address, "/d/default", &header), "default");
        for route in ROUTES {
            let [foreign, unknown] = ["rival", "ghost"].map(|name| {
                let method = route.methods.first().unwrap_or(&"GET");
                let line = format!("{method} /d/{name}{}", route.path);
                let mut response = send(address, &line, &[&header]);
                response.headers.retain(|(name, _)| name != "date");
                let text = response.text();
                format!("{:?}", (response.status, response.headers, text)).replace(name, "")
            });
            assert_eq!(foreign, unknown, "{}", route.path);
        }
    }
    parse(&run(address, "/db/execute", &bearer(&jwt), "DROP TABLE t"));
    cluster.wait_log(0, "DROP TABLE t");
    let log = cluster.log_text(0);
    let parts = ["DROP TABLE t", "user=\"token:acme\"", "database=\"acme\""];
    let is_audit = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(log.lines().any(is_audit) && !log.contains(&jwt), "{log}");
}

#[test]
fn tenant_cannot_administer() {
    let users = users();
    let (cluster, admin) = tenants(1, &["-auth", users.text()]);
    let (address, tenant) = (cluster.address(0), issue(&admin, ""));
    let assert_denied = |header: &str, method: &str, path: &str| {
        for prefix in ["", "/d/acme", "/d/default"] {
            let line = format!("{method} {prefix}{path}");
            let status = send(address, &line, &[header]).status;
            assert!(matches!(status, 401 | 404), "{line}, {header}: {status}");
        }
    };
    for header in [&tenant, &as_user("one"), &as_user("two")] {
        assert_denied(header, "GET", API);
        assert_denied(header, "POST", &format!("{API}/acme/auth/tokens"));
        assert_denied(header, "DELETE", "/remove");
        for path in [
            "/finalize",
            "/init",
            "/leader",
            "/promote",
            "/reap",
            "/recover",
            "/scrub",
            "/snapshot",
        ] {
            assert_denied(header, "POST", path);
        }
        let status = parse(&send(address, "GET /d/acme/status", &[header]));
        let keys: Vec<_> = status.as_object().unwrap().keys().collect();
        assert_eq!(keys, ["build", "store"]);
        assert_eq!(status["store"]["dir"], Value::Null);
        let nodes = parse(&send(address, "GET /nodes", &[header]));
        assert_eq!(nodes["node1"]["leader"], true);
    }
    for path in [
        "/metrics",
        "/debug/vars",
        "/wallaby/events",
        "/wallaby/history",
    ] {
        assert_denied(&tenant, "GET", path);
    }
    assert_denied(&tenant, "POST", "/db/changes/enable");
    let hidden = send(address, "GET /status?key=databases", &[&tenant]);
    assert_eq!(parse(&hidden), json!({}));
    assert_unchanged(&admin);
}

/// Without a users file, a request that ignored its token would succeed on the default database.
#[test]
fn invalid_token_never_becomes_anonymous() {
    let (mut cluster, admin) = tenants(1, &[OPEN_USERS]);
    let address = &cluster.address(0).to_owned();
    let (jwt, expiring) = (token(&admin, "acme"), issue(&admin, "expiration=1s"));
    assert_eq!(reached(address, "", &bearer(&jwt)), "acme");
    assert_eq!(reached(address, "/d/rival", &bearer(&jwt)), "404");
    let other = ProcessCluster::start(1, &Formation::Join, &[OPEN_USERS]);
    assert_eq!(reached(other.address(0), "", &bearer(&jwt)), "401");
    create(other.address(0), "acme");

    let encode = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let part = |jwt: &str, at| jwt.split('.').nth(at).unwrap().to_owned();
    let [head, claims, signature] = [0, 1, 2].map(|at| part(&jwt, at));
    let foreign = token(other.address(0), "acme");
    let forged = [
        format!("{}.{claims}.", encode(json!({"alg": "none"}))),
        format!("{}.{claims}.{signature}", encode(json!({"alg": "HS256"}))),
        format!("{head}.{}.{signature}", part(&token(&admin, "rival"), 1)),
        format!("{head}.{}.{signature}", encode(json!({}))),
        format!("{head}.{claims}.{}", part(&foreign, 2)),
        format!("{head}.{claims}."),
        format!("\"{jwt}\""),
        jwt[..100].to_owned(),
        foreign,
    ];
    wait_rejected(&mut cluster, &expiring, "expired");
    let headers = forged.iter().flat_map(|it| [bearer(it), basic("x", it)]);
    for header in headers.chain([expiring]) {
        for path in ["/db/execute", "/d/acme/db/execute", "/v2/pipeline", API] {
            let response = run(address, path, &header, INSERT);
            assert_eq!(response.status, 401, "{path}, {header}");
        }
    }
    // An application that has moved here may still send the token of its old server.
    let [head, claims] = [json!({"alg": "EdDSA"}), json!({"id": "acme"})].map(encode);
    for text in ["anything", &format!("{head}.{claims}.{signature}")] {
        assert_eq!(reached(address, "", &bearer(text)), "default");
    }
    assert_unchanged(&admin);
}

#[test]
fn node_without_users_issues_no_token() {
    let (_cluster, admin) = tenants(1, &["-auth=off"]);
    let response = api(&admin, "POST", "/acme/auth/tokens", &json!({}));
    assert_eq!(response.status, 400);
    assert!(response.body.contains("--auth FILE"), "{}", response.body);
}

/// The right password would select `acme`, and an anonymous client may use the default database.
#[test]
fn wrong_password_never_reaches_the_data_of_anonymous_clients() {
    let mut one = user("one", &["all"]);
    one["databases"] = json!(["acme"]);
    let anonymous = json!({"username": "*", "perms": ["all"]});
    let users = UsersFile::new(&json!([anonymous, one, user("admin", &["all"])]));
    let (cluster, admin) = tenants(1, &["-auth", users.text()]);
    let address = cluster.address(0);
    assert_eq!(reached(address, "", &basic("one", "one-secret")), "acme");
    for header in [basic("one", "outdated"), basic("removed", "secret")] {
        for path in [
            "/db/execute",
            "/db/execute?queue",
            "/db/query",
            "/v2/pipeline",
        ] {
            assert_eq!(run(address, path, &header, INSERT).status, 401, "{path}");
        }
        assert_eq!(send(address, "GET /readyz", &[&header]).status, 200);
    }
    assert_unchanged(&admin);
}

/// One node leads the database, two follow, and one has no replica.
#[test]
fn every_node_enforces_read_only_and_revocation() {
    let (mut cluster, admin) = tenants(4, &[OPEN_USERS]);
    let writer = issue(&admin, "");
    let reader = issue(&admin, "authorization=read-only");
    let enable = "POST /d/acme/db/changes/enable";
    assert_eq!(send(cluster.address(0), enable, &[]).status, 200);
    let mut feeds = Vec::new();
    for address in &cluster.addresses() {
        assert_eq!(reached(address, "", &reader), "acme");
        let written = run(
            address,
            "/db/execute",
            &writer,
            "UPDATE t SET owner = owner",
        );
        assert_eq!(parse(&written)["results"][0]["rows_affected"], 1);
        assert_cannot_write(address, &reader);
        let (mut feed, mut line) = (BufReader::new(connect(address)), String::new());
        let head = "GET /db/changes?from=now&follow HTTP/1.1\r\nConnection: close";
        write!(
            feed.get_mut(),
            "{head}\r\nHost: {address}\r\n{reader}\r\n\r\n"
        )
        .unwrap();
        feed.read_line(&mut line).unwrap();
        assert!(line.contains("200"), "{line}");
        feeds.push(feed);
    }
    let address = &cluster.address(0).to_owned();
    let begin = pipeline(&Value::Null, &["BEGIN", INSERT]);
    let baton = parse(&post(address, "/v2/pipeline", &[&writer], &begin))["baton"].take();
    let commit = |header: &str| {
        let body = pipeline(&baton, &["COMMIT"]);
        post(address, "/v2/pipeline", &[header], &body)
    };
    let rival = bearer(&token(&admin, "rival"));
    for other in [&rival, &reader, &issue(&admin, "expiration=1h")] {
        assert_eq!(parse(&commit(other))["results"][0]["type"], "error");
    }
    let listed = parse(&send(address, "GET /statements", &[&rival]));
    assert!(!listed.to_string().contains("acme"), "{listed}");

    let revoked = api(&admin, "POST", "/acme/auth/rotate", &json!({}));
    assert_eq!(revoked.status, 200);
    let fresh = issue(&admin, "");
    for address in &cluster.addresses() {
        assert_eq!(reached(address, "", &fresh), "acme");
        assert_eq!(reached(address, "", &rival), "rival");
    }
    wait_rejected(&mut cluster, &writer, "revoked");
    assert_eq!(commit(&writer).status, 401);
    for mut feed in feeds {
        cluster.wait("the feed to end", |_| match feed.read(&mut [0; 4096]) {
            Ok(0) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    assert_unchanged(&admin);
}

#[test]
fn node_that_has_missed_a_revocation_accepts_no_token() {
    let (mut cluster, admin) = tenants(3, &[OPEN_USERS]);
    let (header, address) = (issue(&admin, ""), cluster.address(2).to_owned());
    let read = |header: &str| run(&address, "/d/acme/db/query?level=none", header, SELECT).status;
    assert_eq!(read(&header), 200);
    cluster.kill(2);
    cluster.wait("the revocation", |_| {
        let response = api(&admin, "POST", "/acme/auth/rotate", &json!({}));
        (response.status == 200).then_some(()).ok_or(response.body)
    });
    (0..2).for_each(|node| cluster.kill(node));
    cluster.start_node(2);
    cluster.wait("a read without a token", |cluster| {
        cluster
            .client()
            .query(&format!("{address}/d/acme"), "none", "SELECT 1")
    });
    assert_eq!(read(&header), 503);
    super::tenants::restart(&mut cluster, &[0, 1]);
    wait_rejected(&mut cluster, &header, "revoked");
}

#[test]
fn queued_write_outlasts_the_trust_in_the_catalog() {
    let (mut cluster, admin) = tenants(3, &[OPEN_USERS]);
    let (header, address) = (issue(&admin, ""), cluster.address(0).to_owned());
    (1..3).for_each(|node| cluster.kill(node));
    let update = "UPDATE t SET owner = 'queued'";
    parse(&run(
        &address,
        "/db/execute?queue&noleader",
        &header,
        update,
    ));
    // The node trusts its copy for 60 s. The queue then has time to use up its retries.
    std::thread::sleep(std::time::Duration::from_secs(70));
    assert_eq!(
        run(&address, "/db/query?level=none", &header, SELECT).status,
        503
    );
    super::tenants::restart(&mut cluster, &[1, 2]);
    cluster.wait("the queued write", |_| {
        let owner = reached(&address, "", &header);
        (owner == "queued").then_some(()).ok_or(owner)
    });
}

fn assert_cannot_write(address: &str, header: &str) {
    for path in ["execute", "execute?queue&wait", "request", "load"] {
        let response = run(address, &format!("/db/{path}"), header, INSERT);
        assert_eq!(response.status, 401, "{path}");
    }
    let step = json!({"stmt": {"sql": INSERT}});
    let batch = json!({"batch": {"steps": [step]}}).to_string();
    let sequence = json!({"requests": [{"type": "sequence", "sql": INSERT}]});
    let transaction = pipeline(&Value::Null, &["BEGIN", INSERT, "COMMIT"]);
    for (path, body) in [
        ("/v1/execute", &step.to_string()),
        ("/v1/batch", &batch),
        ("/v3/cursor", &batch),
        ("/v2/pipeline", &sequence.to_string()),
        ("/v3/pipeline", &transaction),
    ] {
        let text = post(address, path, &[header], body).text();
        assert!(text.contains("SQLITE_AUTH"), "{path}: {text}");
    }
    let queried = run(address, "/db/query?level=strong", header, INSERT);
    assert!(parse(&queried)["results"][0]["error"].is_string());
}

#[test]
fn token_ends_with_its_database() {
    let (mut cluster, admin) = tenants(1, &[OPEN_USERS]);
    let first = issue(&admin, "");
    delete(&admin, "acme");
    wait_rejected(&mut cluster, &first, "revoked");
    assert_eq!(
        api(&admin, "POST", "/acme/undelete", &json!({})).status,
        200
    );
    let (address, second) = (cluster.address(0), issue(&admin, ""));
    assert_eq!(reached(address, "", &second), "acme");
    assert_eq!(reached(address, "", &first), "401");
    assert_eq!(
        api(&admin, "DELETE", "/acme?purge", &Value::Null).status,
        200
    );
    create(&admin, "acme");
    fill(&admin, "acme");
    assert_eq!(reached(address, "", &issue(&admin, "")), "acme");
    for header in [first, second] {
        assert_eq!(reached(address, "/d/acme", &header), "401");
    }
}

#[test]
fn sql_cannot_leave_its_database() {
    let (cluster, admin) = tenants(1, &[OPEN_USERS]);
    let (address, tenant) = (cluster.address(0), issue(&admin, ""));
    let file = cluster.data_dir(0).join("copy.db");
    let result = |path: &str, statement: &Value| {
        let body = json!([statement]).to_string();
        parse(&post(address, path, &[&tenant], &body))["results"][0].take()
    };
    for statement in [
        json!(["ATTACH ? AS other", file]),
        json!(["VACUUM INTO ?", file]),
        json!(["PRAGMA hard_heap_limit=1"]),
        json!(["PRAGMA temp_store_directory='/'"]),
        // These would reveal an address, and make SQLite call one.
        json!(["SELECT fts3_tokenizer(?)", "simple"]),
        json!(["SELECT fts3_tokenizer('simple', ?)", "AAAAAAAA"]),
    ] {
        for path in ["/db/execute", "/db/query"] {
            let result = result(path, &statement);
            assert!(result["error"].is_string(), "{statement}: {result}");
        }
    }
    execute(&admin, "acme", "CREATE VIRTUAL TABLE words USING fts4(a)");
    let files = result("/db/query", &json!(["PRAGMA database_list"]));
    assert!(!files.to_string().contains('/'), "{files}");
    assert!(!file.exists());
    assert_unchanged(&admin);
}

#[test]
fn purge_needs_its_permission_and_no_protection() {
    let users = users();
    let (cluster, admin) = tenants(1, &["-auth", users.text()]);
    let signup = format!("signup:signup-secret@{}", cluster.address(0));
    let delete = |user, path| api(user, "DELETE", path, &Value::Null).status;
    let protect = |is_on: bool| {
        let change = json!({ "delete_protection": is_on });
        api(&admin, "PATCH", "/acme/configuration", &change).expect_json()
    };
    assert_eq!(delete(&signup, "/acme?purge=true"), 401);
    let restore = api(&signup, "POST", "/default/restore", &json!({}));
    assert_eq!(restore.status, 401);
    let placeholder = json!({ "name": "empty", "seed": { "type": "database_upload" } });
    let _ = api(&signup, "POST", "", &placeholder).expect_json();
    assert_eq!(delete(&signup, "/empty?purge=true"), 200);
    assert_eq!(protect(true)["delete_protection"], true);
    for path in ["/acme", "/acme?purge=true"] {
        assert_eq!(delete(&admin, path), 400);
    }
    assert_unchanged(&admin);
    protect(false);
    assert_eq!(delete(&signup, "/acme"), 200);
    assert_eq!(delete(&signup, "/acme?purge=true"), 401);
    assert_eq!(delete(&admin, "/acme?purge=true"), 200);
}

#[test]
fn blocked_database_serves_only_reads() {
    let (cluster, admin) = tenants(3, &[OPEN_USERS]);
    let (address, header) = (cluster.address(1), issue(&admin, ""));
    let block = |is_on: bool| {
        let change = json!({ "block_writes": is_on });
        api(&admin, "PATCH", "/acme/configuration", &change).expect_json()
    };
    let stream = |baton, statements| {
        post(
            address,
            "/v2/pipeline",
            &[&header],
            &pipeline(baton, statements),
        )
    };
    let [committing, reading, locking] = [(); 3].map(|()| {
        parse(&stream(
            &Value::Null,
            &["BEGIN CONCURRENT", "DELETE FROM t"],
        ))
    });
    let begun = parse(&stream(&Value::Null, &["BEGIN", INSERT]));
    assert_eq!(block(true)["block_writes"], true);
    let mut responses = vec![
        stream(&begun["baton"], &["COMMIT", "ROLLBACK"]),
        stream(&Value::Null, &[INSERT]),
        stream(&committing["baton"], &["COMMIT"]),
        stream(&reading["baton"], &["SELECT 1"]),
        stream(&locking["baton"], &["CREATE TABLE more(v)"]),
    ];
    for path in ["/db/execute", "/db/execute?queue", "/db/request"] {
        responses.extend(
            [INSERT, "DROP TABLE t", "VACUUM", "PRAGMA user_version=1"]
                .map(|sql| run(address, path, &header, sql)),
        );
    }
    responses.push(post(address, "/db/load", &[&header], INSERT));
    for (number, response) in responses.iter().enumerate() {
        assert!(
            response.text().contains("block_writes"),
            "{number}: {}",
            response.text()
        );
    }
    assert_eq!(reached(address, "", &header), "acme");
    assert_unchanged(&admin);
    block(false);
    execute(&admin, "acme", INSERT);
}

#[test]
fn time_limit_bounds_the_constraints_of_an_upload() {
    let mut everyone = harness_user();
    everyone["time_limit"] = json!("2s");
    let users = UsersFile::new(&json!([everyone, user("admin", &["all"])]));
    let (cluster, admin) = tenants(1, &["-auth", users.text()]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let fill = "PRAGMA ignore_check_constraints=ON; \
                CREATE TABLE k(x CHECK(length(randomblob(x)))); \
                WITH s(n) AS (SELECT 1 UNION ALL SELECT n FROM s LIMIT 30000) \
                INSERT INTO k SELECT 9000000 FROM s";
    rusqlite::Connection::open(file.path())
        .unwrap()
        .execute_batch(fill)
        .unwrap();
    let tenant = format!("token:{}@{}", token(&admin, "acme"), cluster.address(0));
    let bytes = std::fs::read(file.path()).unwrap();
    let response = client().post(
        &tenant,
        "/db/load?timeout=1h",
        "application/octet-stream",
        &bytes,
    );
    assert!(response.unwrap().status >= 400);
    assert_unchanged(&admin);
}
