//! Backups through nginx with a bare `proxy_pass`, which hides a broken upstream connection unless
//! the response has a length.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::thread;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::nginx::Nginx;
use wal_tests::process::run;
use wal_tests::scratch;

fn node_with_rows(count: u32) -> ProcessCluster {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let sql = format!(
        "CREATE TABLE t AS WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL
         SELECT i + 1 FROM n WHERE i < {count}) SELECT randomblob(10000) FROM n"
    );
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), &sql)
        .expect_success();
    cluster
}

/// Starts nginx in front of `upstream`, and returns its address.
fn nginx(cluster: &mut ProcessCluster, upstream: &str) -> (Nginx, String) {
    let nginx = Nginx::start(cluster, &[upstream.to_owned()]);
    let address = nginx.address().to_owned();
    (nginx, address)
}

/// Relays connections to a node, and closes each after `limit` bytes of response.
fn truncating_relay(node: &str, limit: u64, hides_length: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, node) = (listener.local_addr().unwrap(), node.to_owned());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let upstream = TcpStream::connect(&node).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), upstream.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            let mut response = Vec::new();
            upstream.take(limit).read_to_end(&mut response).unwrap();
            let header = response
                .windows(14)
                .position(|it| it.eq_ignore_ascii_case(b"content-length"));
            if let Some(at) = header.filter(|_| hides_length) {
                response[at] = b'x';
            }
            let _ = client.write_all(&response);
            let _ = client.shutdown(Shutdown::Both);
        }
    });
    address.to_string()
}

/// The console and `curl` rely on HTTP framing alone.
#[test]
fn plain_http_client_detects_truncation_behind_nginx() {
    if !Nginx::is_installed() {
        return;
    }
    let mut cluster = node_with_rows(10);
    let (node, client) = (cluster.address(0).to_owned(), cluster.client().clone());
    let (_nginx, intact) = nginx(&mut cluster, &node);
    let relay = truncating_relay(&node, 50_000, false);
    let (_nginx, broken) = nginx(&mut cluster, &relay);
    for form in ["", "vacuum", "compress", "fmt=sql", "fmt=sql&compress"] {
        let download = |address| client.download(address, &format!("/db/backup?{form}"));
        assert!(download(&intact).unwrap().bytes == download(&node).unwrap().bytes);
        assert!(download(&broken).is_err(), "{form}");
    }
}

#[test]
fn backup_through_nginx_fails_when_the_node_is_killed() {
    if !Nginx::is_installed() {
        return;
    }
    let mut cluster = node_with_rows(1200);
    let node = cluster.address(0).to_owned();
    let (_nginx, proxy) = nginx(&mut cluster, &node);
    let mut backup = Command::new(wal_tests::process::binary());
    backup.args(["backup", "-host", &proxy, "-sql", "-"]);
    let mut backup = backup
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    backup
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    cluster.kill(0);
    let output = backup.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("truncated"),
        "{error}"
    );
}

/// The response has no length, as from a node of the previous version.
#[test]
fn truncated_backup_fails_in_every_form_and_keeps_the_older_file() {
    if !Nginx::is_installed() {
        return;
    }
    let mut cluster = node_with_rows(10);
    let node = cluster.address(0).to_owned();
    let (_nginx, proxy) = nginx(&mut cluster, &truncating_relay(&node, 50_000, true));
    let check = |words: &[&str]| {
        let dir = scratch::on_disk();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name).display().to_string());
        fs::write(&old, "older").unwrap();
        let words: Vec<_> = words
            .iter()
            .map(|it| it.replace("OLD", &old).replace("NEW", &new))
            .collect();
        let run_at = |host| {
            let mut words: Vec<_> = words.iter().map(String::as_str).collect();
            words.splice(1..1, ["-host", host]);
            run(&words)
        };
        let output = run_at(&proxy);
        let error = String::from_utf8_lossy(&output.stderr);
        if output.status.success() && words.iter().any(|it| it.starts_with(".backup")) {
            // The shell knows the node's own address, and retried there.
            assert!(fs::metadata(&new).unwrap().len() > 100_000);
            return;
        }
        assert!(
            !output.status.success() && error.contains("truncated"),
            "{words:?}: {error}"
        );
        assert_eq!(fs::read_to_string(&old).unwrap(), "older");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "{words:?}");
        let output = run_at(&node);
        assert!(output.status.success(), "{words:?}");
        let files = [&old, &new].map(|path| fs::read(path).unwrap_or_default());
        assert!(output.stdout.len() + files.concat().len() > 100_000);
    };
    let commands: [&[&str]; 10] = [
        &["backup", "-replace", "OLD"],
        &["backup", "-compress", "-replace", "OLD"],
        &["backup", "-sql", "NEW"],
        &["backup", "-tables", "t", "-"],
        &["backup", "-sql", "-compress", "-"],
        &["backup", "-vacuum", "-"],
        &["shell", ".backup NEW"],
        &["shell", ".dump"],
        &["shell", ".once OLD", ".dump"],
        &["shell", ".output NEW", ".dump"],
    ];
    commands.into_iter().for_each(check);
}

#[test]
fn import_errors_name_the_proxy_limit_and_a_non_regular_file() {
    if !Nginx::is_installed() {
        return;
    }
    let (mut cluster, dir) = (node_with_rows(1), scratch::on_disk());
    let node = cluster.address(0).to_owned();
    let (_nginx, proxy) = nginx(&mut cluster, &node);
    let file = dir.path().join("large.sql").display().to_string();
    fs::write(&file, "SELECT 1;\n".repeat(110_000)).unwrap();
    for (file, expected) in [
        (&*file, "client_max_body_size"),
        ("/dev/zero", "not a regular file"),
    ] {
        let output = run(&["import", "-host", &proxy, file]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(expected),
            "{error}"
        );
    }
}
