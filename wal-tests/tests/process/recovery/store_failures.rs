//! A store that is unreachable or hangs shows in the health checks, without its credentials.

use std::net::TcpListener;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases;
use wal_tests::nginx::Nginx;
use wal_tests::ports;
use wal_tests::process::run;
use wal_tests::third_party::NO_PROXIES;

use super::fixture::{Archive, assert_contains, insert, now, printed, wait_healthy, wait_problem};

fn url(port: u16) -> String {
    format!("s3://key:hunter2@bucket/a?endpoint=http://user:hunter2@127.0.0.1:{port}&region=r")
}

/// One node that archives, and one that is to restore its data first.
fn start_nodes(url: &str) -> [ProcessCluster; 2] {
    let [mut archiving, mut restoring] = [
        &["-archive", url][..],
        &["-archive", url, "-auto-restore", url],
    ]
    .map(|flags| {
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, flags);
        for (name, value) in NO_PROXIES {
            cluster.set_variable(name, value);
        }
        cluster
    });
    restoring.start_node(0);
    archiving.start_then_add_archive();
    [archiving, restoring]
}

#[test]
fn unreachable_store_is_reported_without_its_password() {
    let url = url(ports::reserve(1)[0]);
    let [mut archiving, mut restoring] = start_nodes(&url);
    insert(&mut archiving, 1);
    wait_problem(&mut archiving, "archive", "archiving to s3://bucket/a");
    wait_problem(&mut restoring, "service", "until it can read the archive");
    assert_eq!(
        restoring
            .client()
            .get(restoring.address(0), "/readyz")
            .unwrap()
            .status,
        503
    );
    let mut visible = printed(&run(&["verify", &url])).unwrap_err();
    for cluster in [&archiving, &restoring] {
        visible += &cluster.log_text(0);
        for path in ["/status", "/debug/vars", "/metrics", "/nodes"] {
            visible += &cluster.client().get(cluster.address(0), path).unwrap().body;
        }
    }
    assert!(!visible.contains("hunter2"), "{visible}");
}

#[test]
fn hanging_store_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let [mut archiving, mut restoring] = start_nodes(&url(listener.local_addr().unwrap().port()));
    insert(&mut archiving, 1);
    databases::create(archiving.address(0), "acme");
    databases::execute(archiving.address(0), "acme", "CREATE TABLE t(v)");
    // The requests also keep the database awake.
    archiving.wait("the lag of the named database", |cluster| {
        let address = databases::at(cluster.address(0), "acme");
        let health = cluster.client().json(&address, "/status?key=health")?;
        let lag = health["archive"]["oldest_unarchived_seconds"].as_f64();
        let is_reported = health["problems"].to_string().contains("acme");
        (is_reported && lag >= Some(8.0))
            .then_some(())
            .ok_or(health.to_string())
    });
    wait_problem(&mut archiving, "recoverable", "");
    // Of several requests that time out together, all but the first fail before the watchdog does.
    wait_problem(&mut archiving, "archive", "");
    wait_problem(&mut restoring, "service", "the archive");
}

#[test]
fn store_without_conditional_writes_names_the_setting() {
    if !Nginx::is_installed() {
        return;
    }
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    // An empty bucket. Status 403 shows that a write has come without the condition.
    let store = Nginx::start_with(&mut cluster, |address| {
        format!(
            "server {{ listen {address};
               if ($http_if_none_match) {{ return 501; }}
               if ($request_method = PUT) {{ return 403; }}
               if ($args ~ list-type) {{ return 200 '<ListBucketResult/>'; }}
               return 404; }}"
        )
    });
    let port = store.address().rsplit(':').next().unwrap().parse().unwrap();
    cluster
        .arguments(0)
        .insert(0, format!("-archive={}", url(port)));
    for (name, value) in NO_PROXIES {
        cluster.set_variable(name, value);
    }
    cluster.start_node(0);
    cluster.wait_problem(
        0,
        "archive",
        &["501", "Restart the nodes with AWS_CONDITIONAL_PUT=disabled"],
    );
    cluster.kill(0);
    cluster.set_variable("AWS_CONDITIONAL_PUT", "disabled");
    cluster.start_node(0);
    cluster.wait_problem(0, "archive", &["403 Forbidden", "the credentials"]);
}

#[test]
fn outage_longer_than_log_leaves_reported_gap() {
    let archive = Archive::new();
    let flags = [
        "-archive-verify=1s",
        "-log-segment=1048576",
        "-log-tail=0",
        "-log-catch-up=0",
        // A log object then holds at most one filler.
        "-memory-limit=256MiB",
    ];
    let mut cluster = archive.start(1, &flags);
    let (client, address) = (cluster.client().clone(), cluster.address(0).to_owned());
    archive.extend(&mut cluster, 1);
    let before = now();
    archive.extend(&mut cluster, 2);
    archive.toggle_outage();
    wait_problem(&mut cluster, "archive", "fails");
    insert(&mut cluster, 3);
    let fill = |table| {
        let sql = format!("CREATE TABLE filler{table} AS SELECT randomblob(1500000)");
        let _ = client.execute_sql(&address, &sql).expect_success();
    };
    // An upload that began before the purge can succeed after the outage, so the gap may only
    // begin after the first filler.
    (0..2).for_each(fill);
    let (during, index) = (now(), client.snapshot(&address).unwrap().data_index);
    (2..8).for_each(fill);
    assert!(client.post(&address, "/snapshot", "", b"").unwrap().status < 300);
    cluster.wait_purged_beyond(0, index);
    archive.toggle_outage();
    archive.extend(&mut cluster, 4);
    wait_problem(&mut cluster, "archive_integrity", "gap before");
    assert_eq!(archive.restore(&["--at", &before]).unwrap().0, [1]);
    assert_contains(&archive.restore(&["--at", &during]).unwrap_err(), "gap");
    archive.run(&["archive", "acknowledge"]).unwrap();
    cluster.wait("a verification to pass", |_| {
        let metrics = client.get(&address, "/metrics").unwrap().body;
        assert_contains(&metrics, "wallaby_archive_holes_total 1\n");
        metrics
            .contains("wallaby_archive_proof_failed 0.0\n")
            .then_some(())
            .ok_or(metrics)
    });
    wait_healthy(&mut cluster);
}

#[test]
fn missing_mount_is_not_an_empty_archive() {
    let mut archive = Archive::new();
    archive.url += "/wallaby/production";
    let mut cluster = archive.prepare(1, &[]);
    cluster.start_node(0);
    assert!(!cluster.wait_end(0).success());
    assert_contains(&cluster.log_text(0), "mount or create");
}

/// The listener accepts connections, and never responds.
#[test]
fn hung_store_does_not_prevent_evictions() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = url(listener.local_addr().unwrap().port());
    let flags = ["-archive", &url, "-database-max-open=2"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    for (name, value) in NO_PROXIES {
        cluster.set_variable(name, value);
    }
    cluster.start_then_add_archive();
    let address = cluster.address(0);
    let names = Vec::from_iter((0..12).map(|number| format!("tenant{number}")));
    // Requests fail with status 503 if they wait too long for a place.
    for name in &names {
        databases::create(address, name);
    }
    std::thread::scope(|scope| {
        for name in &names {
            scope.spawn(move || databases::execute(address, name, "CREATE TABLE t(v)"));
        }
    });
}
