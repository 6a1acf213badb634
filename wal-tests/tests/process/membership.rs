//! Cluster membership: joining, address changes, removal, reaping and read replicas.

mod address_change;
mod copies;
mod join_urls;
mod joining;
mod read_replicas;
mod reaping;
mod removal;
mod wiped;

use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::ProcessCluster;

/// Prepends flags to a node's command line.
fn add(cluster: &mut ProcessCluster, node: usize, flags: &[&str]) {
    let flags = flags.iter().map(|&flag| flag.to_owned());
    cluster.arguments(node).splice(0..0, flags);
}

/// Removes a flag from a node's command line and returns its value.
pub(super) fn take(cluster: &mut ProcessCluster, node: usize, flag: &str) -> Option<String> {
    let arguments = cluster.arguments(node);
    let position = arguments.iter().position(|argument| argument == flag)?;
    arguments.drain(position..position + 2).next_back()
}

/// Sets or replaces the value of a node's flag.
fn set(cluster: &mut ProcessCluster, node: usize, flag: &str, value: &str) {
    take(cluster, node, flag);
    add(cluster, node, &[flag, value]);
}

fn raft_addr(cluster: &mut ProcessCluster, node: usize) -> String {
    let arguments = cluster.arguments(node);
    let position = arguments.iter().position(|flag| flag == "-raft-addr");
    arguments[position.unwrap() + 1].clone()
}

fn name(node: usize) -> String {
    format!("node{}", node + 1)
}

/// Returns the members that the node at `address` lists in `/nodes`, including non-voters.
fn members(address: &str) -> Result<Vec<Value>, String> {
    let client = Client::new(Duration::from_secs(5));
    let response = client.json(address, "/nodes?ver=2&nonvoters&timeout=2s")?;
    let nodes = response["nodes"].as_array().cloned();
    nodes.ok_or_else(|| format!("{address} returned {response}"))
}

/// Waits until all `nodes` report the expected names and roles. The leader counts as a voter.
#[track_caller]
fn wait_roles(cluster: &mut ProcessCluster, nodes: &[usize], expected: &[(&str, &str)]) {
    cluster.wait(&format!("the members {expected:?}"), |cluster| {
        for &node in nodes {
            let found = members(cluster.address(node))?;
            let found: Vec<(&str, &str)> = found.iter().map(name_and_role).collect();
            if found != expected {
                return Err(format!("{} sees {found:?}", name(node)));
            }
        }
        Ok(())
    });
}

/// Waits until all `nodes` report this intended size.
#[track_caller]
fn wait_size(cluster: &mut ProcessCluster, nodes: &[usize], expected: u64) {
    for &node in nodes {
        cluster.wait(&format!("the intended size {expected}"), |cluster| {
            let size = status(cluster, node, "store.intended_size");
            (size == expected).then_some(()).ok_or(size.to_string())
        });
    }
}

fn name_and_role(member: &Value) -> (&str, &str) {
    let role = member["wallaby"]["role"].as_str().unwrap();
    let role = if role == "leader" { "voter" } else { role };
    // A member that is being removed remains a voter until the removal completes.
    if role != "removed" {
        assert_eq!(member["voter"], role == "voter", "{member}");
    }
    (member["id"].as_str().unwrap(), role)
}

fn write(cluster: &ProcessCluster, address: &str, sql: &str) {
    let _ = cluster
        .client()
        .execute(address, &json!([sql]))
        .expect_success();
}

/// Returns the value at `key` in a node's `/status`.
fn status(cluster: &ProcessCluster, node: usize, key: &str) -> Value {
    let client = cluster.client();
    let key = format!("/status?key={key}");
    client.json(cluster.address(node), &key).unwrap()
}

fn remove(cluster: &ProcessCluster, node: usize, body: &str) -> (u16, String) {
    let response = wal_tests::raw::send(
        cluster.address(node),
        "DELETE /remove?timeout=3s",
        "application/json",
        body,
    );
    (response.status, response.body)
}
