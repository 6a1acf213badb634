//! `--extensions-path`: a node loads the operator's extensions, and clients cannot load any.

use std::path::Path;
use std::process::Command;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::scratch;

/// Compiles the test extension that is named like `to`, against the headers of the bundled SQLite.
pub(crate) fn compile(to: &Path) {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("extension");
    let source = sources.join(to.with_extension("c").file_name().unwrap());
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .arg(to)
        .arg("-I")
        .arg(env!("SQLITE_INCLUDE"))
        .arg(source)
        .status()
        .expect("a C compiler is installed");
    assert!(compiled.success());
}

fn pack(command: &str, arguments: &[&str], dir: &Path) {
    let packed = Command::new(command)
        .args(arguments)
        .current_dir(dir)
        .status();
    assert!(packed.expect("tar is installed").success());
}

/// Asserts that the extension's function works in writes, in reads on every node and in a view.
fn assert_loaded(path: &Path, nodes: usize) {
    let flags = [
        "-extensions-path",
        path.to_str().expect("temporary paths are UTF-8"),
    ];
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, &flags);
    let leader = cluster.wait_leader();
    let statements = json!([
        "CREATE TABLE t(v)",
        "INSERT INTO t VALUES(twice(21))",
        "CREATE VIEW w AS SELECT twice(v) AS v FROM t"
    ]);
    let written = cluster
        .client()
        .execute(cluster.address(leader), &statements);
    let _ = written.expect_success();
    let _ = cluster.assert_identical();
    for node in 0..nodes {
        let sql = "SELECT t.v, w.v, twice(1) FROM t, w";
        let rows = cluster.client().query(cluster.address(node), "none", sql);
        assert_eq!(rows, Ok(vec![vec![json!(42), json!(84), json!(2)]]));
        let names = "/status?key=extensions.names";
        let names = cluster.client().json(cluster.address(node), names);
        assert_eq!(names, Ok(json!(["twice.so"])));
    }
    let rejected = cluster
        .client()
        .query(
            cluster.address(leader),
            "weak",
            "SELECT load_extension('x')",
        )
        .expect_err("SQL must not load extensions");
    assert!(rejected.contains("not authorized"), "{rejected}");
}

#[test]
fn extension_is_loaded_on_every_connection() {
    let dir = scratch::on_disk();
    let file = dir.path().join("twice.so");
    compile(&file);
    assert_loaded(&file, 3);
}

#[test]
fn extensions_load_from_directories_and_archives() {
    let dir = scratch::on_disk();
    let inner = dir.path().join("inner");
    std::fs::create_dir(&inner).unwrap();
    compile(&inner.join("twice.so"));
    assert_loaded(&inner, 1);
    pack("tar", &["czf", "all.tar.gz", "inner"], dir.path());
    assert_loaded(&dir.path().join("all.tar.gz"), 1);
}

#[test]
fn invalid_extension_fails_startup() {
    let dir = scratch::on_disk();
    let file = dir.path().join("nothing.so");
    std::fs::write(&file, "not an object file").unwrap();
    let data = dir.path().join("data");
    for path in [file, dir.path().join("absent.zip")] {
        let (path, data) = (path.to_str().unwrap(), data.to_str().unwrap());
        let output = process::run(&["serve", "-extensions-path", path, data]);
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{message}");
        assert!(
            message.contains("-extensions-path") && message.contains(path),
            "{message}"
        );
    }
}

#[test]
#[cfg(target_os = "linux")]
fn missing_symbol_is_named() {
    let dir = scratch::on_disk();
    let file = dir.path().join("unresolved.so");
    compile(&file);
    let error = wallaby_sql::Extensions::check(&[file]).unwrap_err();
    assert!(error.reason.contains("absent_function"), "{error}");
}
