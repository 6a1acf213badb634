//! A typo in the URL of a destructive request must not widen its effect.

use wal_tests::cluster::{Formation, ProcessCluster};

#[test]
fn destructive_endpoints_reject_mistyped_urls() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (client, address) = (cluster.client(), cluster.address(0));
    let _ = client
        .execute_sql(address, "CREATE TABLE p(v)")
        .expect_success();
    let backup = client.download(address, "/db/backup").unwrap().bytes;
    let _ = client
        .execute_sql(address, "CREATE TABLE kept(v)")
        .expect_success();
    let post = |path| {
        client
            .post(address, path, "application/octet-stream", &backup)
            .unwrap()
    };
    let is_kept = || {
        client
            .query(address, "strong", "SELECT * FROM kept")
            .is_ok()
    };
    for (path, message) in [
        ("/db/load?table=p", "\"table\"; this endpoint uses: tables"),
        ("/db/load?database=shop", "/d/NAME"),
        ("/db/execute?database=shop", "/d/NAME"),
        ("/db/load?Tables=p", "unknown parameter"),
        ("/db/load?tables%5B%5D=p", "unknown parameter"),
        ("/db/load??tables=p", "unknown parameter"),
        ("/db/load?key=1?tables=p", "separate parameters"),
        ("/db/load&tables=p", "unexpected text"),
        ("/db/load/p", "unexpected text"),
        ("/db/load?tables=", "`tables`"),
        ("/db/load?tables=,", "`tables`"),
        ("/db/load?tables=p&tables=q", "more than once"),
        ("/boot?tables=p", "use /db/load"),
        ("/boot?dry_run", "unknown parameter"),
        ("/snapshot?trailing_log=100", "unknown parameter"),
        ("/reap?dry_run", "unknown parameter"),
        ("/finalize?dry_run", "unknown parameter"),
        ("/promote?dry_run", "unknown parameter"),
        ("/leader?id=node2", "unknown parameter"),
    ] {
        let response = post(path);
        assert_eq!(response.status, 400, "{path}: {}", response.body);
        assert!(response.body.contains(message), "{path}: {}", response.body);
        assert!(is_kept(), "{path}");
    }
    let remove = ureq::delete(format!("http://{address}/remove?dry_run"));
    let remove = remove.config().proxy(None).build().force_send_body();
    let response = remove.send(r#"{"id":"other"}"#);
    assert!(matches!(response, Err(ureq::Error::StatusCode(400))));

    assert_eq!(client.get(address, "/leader?unknown").unwrap().status, 200);
    assert_eq!(post("/db/load/?timings&level=weak&retries=1&").status, 200);
    assert!(!is_kept());
}
