//! Creates, addresses and inspects the named databases of a [`ProcessCluster`].
//!
//! An address is whatever [`Client`] accepts: `HOST:PORT`, or `USER:PASSWORD@HOST:PORT`.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::{Client, Response};
use crate::cluster::ProcessCluster;

/// The path of the platform API.
pub const API: &str = "/v1/organizations/test/databases";

/// The flag of a node that issues tokens, and so needs users, but lets anonymous clients do
/// everything.
pub const OPEN_USERS: &str = concat!("-auth=", env!("CARGO_MANIFEST_DIR"), "/src/open_users.json");

/// A client whose timeout allows for creating and waking databases on an overloaded machine.
#[must_use]
pub fn client() -> Client {
    Client::new(Duration::from_secs(60))
}

/// The address of a database, for every method of [`Client`].
#[must_use]
pub fn at(address: &str, name: &str) -> String {
    format!("{address}/d/{name}")
}

/// Sends a request to `path` below [`API`].
///
/// # Panics
///
/// If no response is received.
#[must_use]
#[track_caller]
pub fn api(address: &str, method: &str, path: &str, body: &Value) -> Response {
    let response = client().send(method, address, &format!("{API}{path}"), &[], body);
    response.expect("the platform API did not respond")
}

/// Creates an empty database.
#[track_caller]
pub fn create(address: &str, name: &str) {
    let response = api(address, "POST", "", &json!({ "name": name }));
    assert_eq!(response.expect_json()["database"]["Name"], name);
}

/// Deletes a database, which keeps its files.
#[track_caller]
pub fn delete(address: &str, name: &str) {
    let response = api(address, "DELETE", &format!("/{name}"), &Value::Null);
    assert_eq!(response.expect_json()["database"], name);
}

/// The platform API's description of a database.
#[must_use]
#[track_caller]
pub fn record(address: &str, name: &str) -> Value {
    api(address, "GET", &format!("/{name}"), &Value::Null).expect_json()["database"].take()
}

/// Issues a read-write token. The node needs users, such as [`OPEN_USERS`].
#[must_use]
#[track_caller]
pub fn token(address: &str, name: &str) -> String {
    let issued = api(address, "POST", &format!("/{name}/auth/tokens"), &json!({})).expect_json();
    issued["jwt"].as_str().expect("no token").to_owned()
}

/// Executes SQL that must succeed.
#[track_caller]
pub fn execute(address: &str, name: &str, sql: &str) {
    let outcome = client().execute_sql(&at(address, name), sql);
    let _ = outcome.expect_success();
}

/// Runs a linearizable query that must succeed, and returns an array of rows.
#[must_use]
#[track_caller]
pub fn query(address: &str, name: &str, sql: &str) -> Value {
    let rows = client().query(&at(address, name), "linearizable", sql);
    json!(rows.expect("the query failed"))
}

/// The indexes of the nodes that hold the database of a [`record`], in ascending order.
#[must_use]
#[track_caller]
pub fn holders(record: &Value) -> Vec<usize> {
    let number = |name: &Value| name.as_str()?.strip_prefix("node")?.parse::<usize>().ok();
    let names = record["nodes"].as_array().expect("no nodes").iter();
    let mut nodes: Vec<usize> = names.filter_map(number).map(|it| it - 1).collect();
    nodes.sort_unstable();
    nodes
}

/// The directory in which a node would keep the database of a [`record`].
#[must_use]
#[track_caller]
pub fn replica_dir(cluster: &ProcessCluster, node: usize, record: &Value) -> PathBuf {
    let group = record["group_id"].as_str().expect("no group");
    cluster.data_dir(node).join("databases").join(group)
}

/// The allocated disk space of a [`replica_dir`], without the database file.
#[must_use]
pub fn overhead_bytes(path: &Path) -> u64 {
    let entries = path.read_dir().into_iter().flatten().flatten();
    let others = entries.filter(|it| it.file_name() != "db.sqlite");
    let own = path.metadata().map_or(0, |it| it.blocks() * 512);
    own + others.map(|it| overhead_bytes(&it.path())).sum::<u64>()
}

/// A node's summary of all databases.
///
/// # Errors
///
/// Fails if the node does not respond, or has no catalog.
pub fn summary(address: &str) -> Result<Value, String> {
    let summary = client().json(address, "/status")?["databases"].take();
    let found = summary.is_object().then_some(summary);
    found.ok_or_else(|| "no summary".to_owned())
}

/// Whether a [`summary`] shows no problem and no work in progress.
#[must_use]
pub fn is_settled(summary: &Value) -> bool {
    let counts = ["creating", "restoring", "moving", "with_problems"];
    counts.iter().all(|count| summary[count] == 0)
}

/// Waits until every serving node's summary [`is_settled`].
#[track_caller]
pub fn wait_settled(cluster: &mut ProcessCluster) {
    cluster.wait("the databases to settle", |cluster| {
        for node in (0..cluster.size()).filter(|&node| cluster.serving(node)) {
            let summary = summary(cluster.address(node))?;
            if !is_settled(&summary) {
                return Err(summary.to_string());
            }
        }
        Ok(())
    });
}

/// Waits until a node other than `except` leads a database, and returns it.
#[track_caller]
pub fn wait_leader(cluster: &mut ProcessCluster, name: &str, except: Option<usize>) -> usize {
    cluster.wait(&format!("a leader of {name}"), |cluster| {
        let leads = |node: &usize| {
            let address = at(cluster.address(*node), name);
            let state = client().json(&address, "/status?key=store.raft.state");
            state.is_ok_and(|state| state == "Leader")
        };
        (0..cluster.size())
            .filter(|node| Some(*node) != except)
            .find(leads)
            .ok_or_else(String::new)
    })
}

/// Whether a running node has a file of the database of a [`record`] open. Needs Linux.
#[must_use]
#[track_caller]
pub fn is_open(cluster: &ProcessCluster, node: usize, record: &Value) -> bool {
    let group = record["group_id"].as_str().expect("no group");
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", cluster.process_id(node)));
    let descriptors = descriptors.expect("the node is not running").flatten();
    let mut files = descriptors.filter_map(|it| it.path().read_link().ok());
    files.any(|file| file.iter().any(|part| part == group))
}

/// Waits until the database of a [`record`] is open on no serving node. Needs Linux.
#[track_caller]
pub fn wait_asleep(cluster: &mut ProcessCluster, record: &Value) {
    cluster.wait(&format!("{} to sleep", record["Name"]), |cluster| {
        let mut serving = (0..cluster.size()).filter(|&node| cluster.serving(node));
        let open = serving.find(|&node| is_open(cluster, node, record));
        open.map_or(Ok(()), |node| Err(format!("open on node {}", node + 1)))
    });
}

/// Statements that make a small database fill its write connection with parsed views.
#[must_use]
pub fn wide_views(columns: usize, views: usize) -> Vec<String> {
    let columns: Vec<_> = (0..columns).map(|number| format!("c{number}")).collect();
    let mut statements = vec![format!(
        "CREATE TABLE IF NOT EXISTS wide({})",
        columns.join(",")
    )];
    statements.extend(
        (0..views).map(|it| format!("CREATE VIEW IF NOT EXISTS v{it} AS SELECT * FROM wide")),
    );
    statements.extend((0..views).map(|it| format!("INSERT INTO wide(c0) SELECT c0 FROM v{it}")));
    statements
}

/// A query that cannot be interrupted, because it has no loop and allocates no memory. Each of its
/// at most 900 `terms` takes about 40 ms.
#[must_use]
pub fn runaway_query(terms: usize) -> String {
    let term = format!("({} = 0)", ["length(v)"; 20].join(" + "));
    format!(
        "WITH runaway(v) AS MATERIALIZED (SELECT printf('%.*c', 2000000, 'a')) \
         SELECT {} FROM runaway",
        vec![term; terms].join(" + ")
    )
}
