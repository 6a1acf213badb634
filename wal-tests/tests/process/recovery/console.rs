//! The timelines in the platform API, and the console's Recovery page.

use std::fs;

use serde_json::{Value, json};
use wal_tests::databases::{api, create, execute, query};
use wal_tests::subprocess::with_private_network;
use wal_tests::third_party::Setup;

use super::defects::history;
use super::fixture::{Archive, assert_contains, start, wipe_all};
use crate::console::opened;
use crate::console::overview::events;

#[test]
fn api_lists_the_timelines_of_each_database() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    assert!(events(cluster.address(0), "restore").is_empty());
    wipe_all(&mut cluster);
    start(&mut cluster);
    archive.extend(&mut cluster, 2);
    let address = cluster.address(0).to_owned();
    let restores = events(&address, "restore");
    assert_eq!(restores, ["default: restored at the start of the cluster"]);
    create(&address, "acme");
    execute(&address, "acme", "CREATE TABLE t AS SELECT 7 AS v");
    archive.wait_rows(&mut cluster, &["-database", "acme"], &[7]);
    let get = |name: &str| api(&address, "GET", &format!("/{name}/timelines"), &Value::Null);
    let outline = |name: &str| -> Value {
        let listed = get(name).expect_json();
        let timelines = listed["timelines"].as_array().unwrap().iter();
        timelines
            .map(|it| json!([it["default"], it["parent"], it["reason"]]))
            .collect()
    };
    let both = json!([[false, null, "new"], [true, 1, "restore"]]);
    assert_eq!(outline("default"), both);
    assert_eq!(outline("acme"), json!([[true, null, "new"]]));
    assert_eq!(get("missing").status, 404);
    archive.toggle_outage();
    assert_eq!(get("default").status, 503);
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn page_restores_a_time_outside_the_gaps() {
    with_private_network(|| {
        let setup = Setup::new("recovery in the console");
        let (archive, mut cluster, times) = history(&[]);
        fs::remove_file(&archive.log_objects()[1]).unwrap();
        let Some(mut page) = opened(&setup, &mut cluster, "recovery") else {
            return;
        };
        page.wait_text(&mut cluster, "except in the gaps");
        for (time, text) in [
            ("2001-01-01T00:00Z", "before the recovery window"),
            ("2999-01-01T00:00Z", "in the future"),
            (&times[1], "is in a gap"),
            (&times[2], "Restored default as of"),
            (&times[3], "default-restored already exists"),
        ] {
            let submit = format!(
                "{{ const time = document.getElementById('recovery-time');
                time.valueAsNumber = Date.parse('{time}');
                time.dispatchEvent(new Event('input'));
                document.getElementById('recovery-submit').click(); }}"
            );
            page.evaluate(&submit).unwrap();
            page.wait_text(&mut cluster, text);
        }
        let rows = query(cluster.address(0), "default-restored", "SELECT v FROM t");
        assert_eq!(rows, json!([[1], [2], [3]]));
        let restores = events(cluster.address(0), "restore").concat();
        assert_contains(
            &restores,
            "default-restored: restored from the archive as of",
        );
        let address = cluster.address(0).to_owned();
        execute(&address, "default", "INSERT INTO t VALUES(99)");
        for (button, text, count) in [
            ("#recovery-replace", "has the state as of", 0),
            (
                "#recovery-message button",
                "has the state before that restore",
                1,
            ),
        ] {
            for button in [button, "#confirm-yes"] {
                page.evaluate(&format!("document.querySelector('{button}').click()"))
                    .unwrap();
            }
            page.wait_text(&mut cluster, text);
            let found = query(&address, "default", "SELECT count(*) FROM t WHERE v = 99");
            assert_eq!(found, json!([[count]]));
        }
        archive.toggle_outage();
        page.evaluate("document.getElementById('recovery-reload').click()")
            .unwrap();
        page.wait_text(&mut cluster, "Cannot read the archive of default");
    });
}
