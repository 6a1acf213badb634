//! New statistics change the plans on every node and mount.

use std::fs::File;
use std::time::{Duration, SystemTime};

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, execute};
use wal_tests::hrana::Stream;
use wal_tests::mount::{self, Mount};

const READ: &str = "SELECT count(*) FROM t WHERE a = 1 AND b = 1";

/// Leaves statistics that prefer the index `by_a`, and rows for which `by_b` is much better.
fn outgrow_statistics(cluster: &mut ProcessCluster, name: &str) {
    let insert = |rows, values| {
        format!(
            "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT {rows}) \
             INSERT INTO t SELECT {values} FROM n"
        )
    };
    let create = "DROP TABLE IF EXISTS t; CREATE TABLE t(a, b); CREATE INDEX by_a ON t(a); \
                  CREATE INDEX by_b ON t(b)";
    let script = format!(
        "{create}; {}; ANALYZE; {}",
        insert(20, "i, 1"),
        insert(5000, "1, i")
    );
    execute(cluster.address(0), name, &script);
    wait_plan(cluster, name, "by_a");
}

fn wait_plan(cluster: &mut ProcessCluster, name: &str, index: &str) {
    for address in cluster.addresses() {
        cluster.wait(index, |cluster| {
            let sql = format!("EXPLAIN QUERY PLAN {READ}");
            let plan =
                cluster
                    .client()
                    .query(&databases::at(&address, name), "linearizable", &sql)?;
            let plan = format!("{plan:?}");
            plan.contains(index).then_some(()).ok_or(plan)
        });
    }
}

#[test]
fn statistics_of_both_apis_reach_every_node() {
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    let edit = "UPDATE sqlite_stat1 SET stat = iif(idx = 'by_a', '5000 5000', '5000 1'); \
                DELETE FROM sqlite_stat4";
    for sql in [
        "ANALYZE",
        "PRAGMA optimize",
        "VACUUM; ANALYZE t",
        edit,
        edit,
    ] {
        outgrow_statistics(&mut cluster, "default");
        execute(cluster.address(1), "default", sql);
        wait_plan(&mut cluster, "default", "by_b");
    }
    for statements in [
        &["PRAGMA main.optimize(2)"][..],
        &["BEGIN", "ANALYZE", "COMMIT"],
    ] {
        outgrow_statistics(&mut cluster, "default");
        let mut stream = Stream::new();
        for sql in statements {
            stream.execute(cluster.address(1), sql).unwrap();
        }
        wait_plan(&mut cluster, "default", "by_b");
    }
}

#[test]
fn statistics_of_a_mount_reach_other_connections() {
    if !Mount::is_available() {
        return;
    }
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    outgrow_statistics(&mut cluster, "default");
    let mount = Mount::start(&cluster.addresses(), &[]);
    let reader = mount.connect();
    let uses = |index| {
        reader.query_row(READ, (), |_| Ok(())).unwrap();
        let plan = reader.query_row(&format!("EXPLAIN QUERY PLAN {READ}"), (), |row| {
            row.get::<_, String>(3)
        });
        plan.unwrap().contains(index)
    };
    assert!(uses("by_a"));
    mount.connect().execute_batch("ANALYZE").unwrap();
    wait_plan(&mut cluster, "default", "by_b");
    mount::wait("the new plan", || uses("by_b"));
}

#[test]
fn optimization_is_due_after_a_restart_or_a_sleep() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    databases::create(cluster.address(0), "acme");
    let named = databases::replica_dir(&cluster, 0, &databases::record(cluster.address(0), "acme"));
    let replicas = [("default", cluster.data_dir(0).to_owned()), ("acme", named)];
    for (name, _) in &replicas {
        outgrow_statistics(&mut cluster, name);
    }
    assert!(cluster.stop(0).success());
    for (_, dir) in &replicas {
        let created_at = SystemTime::now() - Duration::from_secs(25 * 3600);
        File::open(dir.join("identity"))
            .unwrap()
            .set_modified(created_at)
            .unwrap();
    }
    cluster.start_node(0);
    for (name, _) in &replicas {
        wait_plan(&mut cluster, name, "by_b");
    }
}
