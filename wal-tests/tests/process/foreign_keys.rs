//! The scope and lifetime of `PRAGMA foreign_keys`.

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;

const OFF: &str = "PRAGMA foreign_keys=OFF";
const ON: &str = "PRAGMA foreign_keys=ON";
const ORPHAN: &str = "INSERT INTO c VALUES(99)";
const EXECUTE: &str = "/db/execute";
const SCHEMA: &str = "CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(1);
    CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES(1);";

fn start(nodes: usize) -> ProcessCluster {
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, &["-fk"]);
    send(&mut cluster, EXECUTE, &[SCHEMA]);
    cluster
}

/// Sends statements through the last node, which initially is a follower.
fn send(cluster: &mut ProcessCluster, path: &str, statements: &[&str]) -> String {
    post(cluster, path, &json!(statements).to_string())
}

fn post(cluster: &mut ProcessCluster, path: &str, body: &str) -> String {
    cluster.wait(path, |cluster| {
        let address = cluster.address(cluster.size() - 1);
        let response = cluster
            .client()
            .post(address, path, "application/json", body.as_bytes());
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 200 {
            Ok(response.body)
        } else {
            Err(response.body)
        }
    })
}

fn is_enforced(cluster: &mut ProcessCluster) -> bool {
    let response = send(cluster, EXECUTE, &[ORPHAN, "DELETE FROM c WHERE p = 99"]);
    response.contains("FOREIGN KEY constraint failed")
}

fn wait_warning(cluster: &mut ProcessCluster, expected: bool) {
    cluster.wait("the health check", |cluster| {
        let status = cluster.client().json(cluster.address(0), "/status")?;
        let problems = status["health"]["problems"].to_string();
        (problems.contains("\"foreign_keys\"") == expected)
            .then_some(())
            .ok_or(problems)
    });
}

#[test]
fn pragma_persists_where_rqlite_runs_it_on_the_write_connection() {
    let cluster = &mut start(2);
    let cases: [(&str, &[&str], bool); 17] = [
        (EXECUTE, &[OFF], true),
        (
            EXECUTE,
            &["SELECT 1; pragma main.\"FOREIGN_KEYS\"(no); nonsense"],
            true,
        ),
        (EXECUTE, &["PRAGMA foreign_keys=-1"], true),
        (EXECUTE, &[OFF, "BEGIN", ON, "COMMIT"], true),
        (EXECUTE, &[OFF, "INSERT OR ROLLBACK INTO p VALUES(1)"], true),
        (EXECUTE, &[OFF, "VACUUM"], true),
        (EXECUTE, &["VACUUM; PRAGMA foreign_keys=0"], true),
        ("/db/execute?queue&wait", &[OFF, "SELECT 1"], true),
        ("/db/request", &[OFF, "DELETE FROM c WHERE 0"], true),
        ("/db/request?level=strong", &[OFF], true),
        (EXECUTE, &[OFF, ON], false),
        (EXECUTE, &["BEGIN", OFF, "COMMIT"], false),
        (EXECUTE, &["nonsense; PRAGMA foreign_keys=0"], false),
        (EXECUTE, &["PRAGMA request_foreign_keys=0"], false),
        ("/db/execute?transaction", &[OFF], false),
        ("/db/request", &[OFF], false),
        ("/db/query?level=strong", &[OFF], false),
    ];
    for (path, statements, persists) in cases {
        send(cluster, path, statements);
        assert_eq!(is_enforced(cluster), !persists, "{path} {statements:?}");
        send(cluster, EXECUTE, &[ON]);
    }
    post(
        cluster,
        "/db/load",
        &format!("{OFF}; CREATE TABLE loaded(v);"),
    );
    assert!(is_enforced(cluster));
    send(cluster, EXECUTE, &["PRAGMA defer_foreign_keys=ON", OFF]);
    send(cluster, EXECUTE, &["DROP TABLE p"]);
    assert!(send(cluster, "/db/query", &["SELECT * FROM c"]).contains("[[1]]"));
}

#[test]
fn pragma_applies_to_later_requests_of_the_same_batch() {
    let flags = ["-fk", "-write-queue-timeout=1m"];
    let cluster = &mut ProcessCluster::start(1, &Formation::Join, &flags);
    let rerun = "INSERT OR ROLLBACK INTO p VALUES(1)";
    for sql in [SCHEMA, ORPHAN, OFF, rerun, "DROP TABLE p"] {
        send(cluster, "/db/execute?queue", &[sql]);
    }
    send(cluster, "/db/execute?queue&wait", &[]);
    assert!(send(cluster, "/db/query", &["SELECT * FROM c"]).contains("[[1]]"));
}

#[test]
fn override_is_logged_warns_and_ends_when_all_voters_have_restarted() {
    let cluster = &mut start(3);
    let restart = |cluster: &mut ProcessCluster, nodes: &[usize]| {
        nodes.iter().for_each(|node| cluster.kill(*node));
        nodes.iter().for_each(|node| cluster.start_node(*node));
        cluster.wait_all_ready();
    };
    send(cluster, EXECUTE, &[OFF]);
    (0..3).for_each(|node| cluster.wait_log(node, "foreign_keys is now OFF"));
    wait_warning(cluster, true);
    restart(cluster, &[0]);
    restart(cluster, &[1]);
    while cluster.wait_leader() == 2 {
        post(cluster, "/leader?wait", "{}");
    }
    assert!(!is_enforced(cluster), "one voter has not restarted");
    restart(cluster, &[2]);
    assert!(is_enforced(cluster), "after a rolling restart");
    cluster.wait_log(0, "foreign_keys is now ON");
    wait_warning(cluster, false);

    send(cluster, EXECUTE, &[OFF]);
    assert!(!is_enforced(cluster));
    restart(cluster, &[0, 1, 2]);
    assert!(is_enforced(cluster), "after a full restart");
}

#[test]
fn pragma_in_the_shell_applies_to_that_session_only() {
    let (cluster, dir) = (&mut start(2), scratch::on_disk());
    let address = cluster.address(1).to_owned();
    let [script, csv] = ["script", "csv"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&csv, "7\n").unwrap();
    let shell = |text: &str| {
        std::fs::write(&script, text).unwrap();
        let output = run(&["shell", "-host", &address, &format!(".read {script}")]);
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    for pragma in [OFF, "\u{feff}/* = */ pragma main.[Foreign_Keys] ('no')"] {
        let output = shell(&format!(
            ".level strong\n.mode list\n{pragma};\nBEGIN; {ORPHAN}; {ON}; COMMIT;
             PRAGMA defer_foreign_keys=ON; {ORPHAN}; VACUUM;\n.import {csv} c\nPRAGMA foreign_keys;"
        ));
        assert_eq!(output, "0\nImported 1 rows into c\n");
        assert!(is_enforced(cluster));
    }
    assert!(shell(&format!("{OFF} nonsense;")).contains("syntax error"));
    assert!(!cluster.log_text(0).contains("foreign_keys is now"));
    send(cluster, EXECUTE, &[OFF]);
    assert!(shell(&format!("{ON}; BEGIN; {ORPHAN}; COMMIT;")).contains("FOREIGN KEY"));
    assert!(!is_enforced(cluster));
}

#[test]
fn arguments_of_the_shell_behave_as_in_a_session() {
    for flags in [&[][..], &["-fk"]] {
        let cluster = ProcessCluster::start(1, &Formation::Join, flags);
        for (begin, end) in [("", ""), ("BEGIN;", "COMMIT;")] {
            let sql = format!(
                "{SCHEMA} INSERT INTO p VALUES(2); INSERT INTO c VALUES(2); {begin}
                 DELETE FROM p WHERE id = 1; DROP TABLE p; SELECT p, -1e999 FROM c; {end}
                 DROP TABLE c;"
            );
            let output = run(&["shell", "-host", cluster.address(0), &sql]);
            assert_eq!(output.stdout, b"2|-Inf\n", "{flags:?} {begin} {output:?}");
        }
    }
}
