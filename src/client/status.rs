//! `wallaby status`: shows the members, their replication lag, and health problems with remedies.

use std::thread;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use serde_json::{Value, json};

use crate::changes;
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::output::report;
use crate::switch::switch;
use crate::table::table;

/// The flags of `wallaby status`.
#[derive(clap::Args)]
pub struct StatusFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Wait until all health checks have passed and every node has caught up with the leader.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub wait: bool,
}

/// Prints the status of the cluster.
///
/// # Errors
/// No node is reachable, or a health check fails or is still pending. In the latter cases the
/// status is still printed.
pub fn run(flags: &StatusFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    // The target is the leader's index when first seen. Under load the leader keeps advancing, so
    // followers would rarely match its current index.
    let mut target = None;
    let started = Instant::now();
    let status = loop {
        let status = Status::fetch(&cluster);
        let is_final = status.as_ref().is_ok_and(|status| {
            let members = &status.members;
            let health = &status.health;
            let leader = members.iter().find(|member| member["leader"] == true);
            target = target.or_else(|| leader.and_then(index));
            let has_caught_up =
                target.is_some() && members.iter().all(|member| index(member) >= target);
            (health["status"] == "ok" && has_caught_up) || *health == json!({})
        });
        let is_pending = status
            .as_ref()
            .is_ok_and(|status| status.health["status"] == "pending");
        let waits = flags.wait || (is_pending && started.elapsed() < PENDING_TIMEOUT);
        if is_final || !waits {
            break status?;
        }
        thread::sleep(POLL_INTERVAL);
    };
    let health = &status.health;
    let mut json = json!({
        "status": health["status"],
        "problems": health["problems"],
        "pending": health["pending"],
        "archive": health["archive"],
        "changes": status.changes,
        "members": status.members,
        "mounts": status.mounts,
        "sizes": status.sizes,
    });
    if status.databases["total"].is_u64() {
        json["databases"] = status.databases.clone();
    }
    report(status.render(), &json);
    match health["status"].as_str() {
        Some("ok") => Ok(()),
        Some("pending") => Err(ClientError::HealthPending),
        Some(_) => Err(ClientError::Unhealthy),
        None if *health == json!({}) => Err(ClientError::HealthHidden),
        None => Err(ClientError::UnexpectedResponse(cluster.node())),
    }
}

/// The members of a cluster and its health, as one node reports them.
pub(crate) struct Status {
    members: Vec<Value>,
    health: Value,
    changes: Value,
    mounts: Value,
    databases: Value,
    sizes: Value,
}

impl Status {
    /// Fetches the members first: that makes the node poll its peers, so the health is current.
    pub(crate) fn fetch(cluster: &Cluster) -> Result<Self, ClientError> {
        Ok(Self {
            members: members(cluster)?,
            health: cluster.json("/status?key=health")?,
            changes: changes::fetch_status(cluster)?,
            mounts: cluster.json("/status?key=mounts")?,
            databases: cluster.json("/status?key=databases")?,
            sizes: fetch_sizes(cluster)?,
        })
    }

    /// The members, mounts, archive and change data capture, and each problem with its remedy.
    pub(crate) fn render(&self) -> String {
        let mut sections = vec![overview(&self.members)];
        sections.extend(self.space());
        sections.extend(databases(&self.databases));
        sections.extend(mounts(&self.mounts));
        if self.mounts["lease"]["held"] == true && self.mounts["lease"]["holder"].is_null() {
            sections.push("The mount that holds the lease is not connected.".to_owned());
        }
        if self.health["archive"].is_object() {
            sections.push(archive(&self.health["archive"]));
        }
        if self.changes["enabled"] == true {
            sections.push(changes::summary(&self.changes));
        }
        for problem in self.health["problems"].as_array().into_iter().flatten() {
            let [severity, check, node, cause, remedy] =
                ["severity", "check", "node", "cause", "remedy"].map(|key| text(&problem[key]));
            sections.push(format!(
                "{severity}: {check} on node {node}\n  {cause}\n  Remedy: {remedy}"
            ));
        }
        let pending = self.health["pending"].as_array().into_iter().flatten();
        let pending: Vec<String> = pending
            .map(|pending| ["check", "node"].map(|key| text(&pending[key])))
            .map(|[check, node]| format!("pending: {check} on node {node}"))
            .collect();
        if !pending.is_empty() {
            sections.push(pending.join("\n"));
        }
        if self.is_well() {
            sections.push("The cluster is healthy: all checks pass.".to_owned());
        }
        sections.join("\n\n")
    }

    /// The checks tolerate a brief failure, but the summary must not contradict the tables.
    fn is_well(&self) -> bool {
        let leader = self.members.iter().find(|member| member["leader"] == true);
        let is_sound = |member: &Value| {
            member["reachable"] == true && leader.is_some_and(|leader| !differs(leader, member))
        };
        self.health["status"] == "ok"
            && self.databases["problems"][0].is_null()
            && self.members.iter().all(is_sound)
    }

    /// The sizes on the node that responded, and the free space of every reachable member.
    fn space(&self) -> Option<String> {
        let size = |bytes: &Value| bytes.as_u64().map(ByteSize);
        let [database, wal, log, all] = ["database", "wal", "log", "directory"]
            .map(|name| size(&self.sizes[format!("{name}_bytes")]));
        let mut lines = format!("Database size: {}", database?);
        if let (Some(wal), Some(log), Some(all)) = (wal, log, all) {
            let node = text(&self.sizes["node"]);
            lines +=
                &format!("\nData directory of node {node}: {all}; WAL: {wal}; Raft log: {log}");
        }
        let reachable = self
            .members
            .iter()
            .filter(|member| member["reachable"] == true);
        let free = reachable.filter_map(|member| {
            let free = size(&member["wallaby"]["free_bytes"])?;
            Some(format!("{free} on node {}", text(&member["id"])))
        });
        let free: Vec<_> = free.collect();
        if !free.is_empty() {
            lines += &format!("\nFree space: {}", free.join(", "));
        }
        Some(lines)
    }
}

/// Credentials that are limited to some databases get only the size of the database.
fn fetch_sizes(cluster: &Cluster) -> Result<Value, ClientError> {
    let store = cluster.json("/status?key=store")?;
    Ok(json!({
        "node": store["node_id"],
        "database_bytes": store["sqlite3"]["db_size"],
        "wal_bytes": store["sqlite3"]["wal_size"],
        "log_bytes": store["raft"]["log_size"],
        "directory_bytes": store["dir_size"],
    }))
}

/// Summarizes the named databases, if the cluster has ever had one.
fn databases(summary: &Value) -> Option<String> {
    let mut counts = format!("Named databases: {}", summary["total"].as_u64()?);
    for key in [
        "creating",
        "restoring",
        "moving",
        "with_problems",
        "deleted",
    ] {
        if summary[key].as_u64() > Some(0) {
            counts += &format!("; {}: {}", key.replace('_', " "), summary[key]);
        }
    }
    let nodes = summary["nodes"].as_array()?.iter().map(|node| {
        let [name, zone, replicas, open, leaders] =
            ["name", "zone", "replicas", "open", "leaders"].map(|key| text(&node[key]));
        if node["reachable"] == true {
            [name, zone, replicas, open, leaders]
        } else {
            [
                name,
                zone,
                replicas,
                "unreachable".to_owned(),
                String::new(),
            ]
        }
    });
    let nodes = table(&["NODE", "ZONE", "REPLICAS", "AWAKE", "LEADING"], nodes);
    let problems = summary["problems"].as_array()?.iter().map(|problem| {
        let [database, check, node] = ["database", "check", "node"].map(|key| text(&problem[key]));
        let [severity, cause, remedy] =
            ["severity", "cause", "remedy"].map(|key| text(&problem["problem"][key]));
        let severity = severity.to_lowercase();
        let title = format!("{severity}: {check} of {database} on node {node}");
        format!("\n\n{title}\n  {cause}\n  Remedy: {remedy}")
    });
    Some(format!(
        "{counts}\n{nodes}{}",
        problems.collect::<Vec<_>>().concat()
    ))
}

/// Formats the connected mounts as a table, if there are any.
fn mounts(mounts: &Value) -> Option<String> {
    let headers = ["MOUNT", "ADDRESS", "STATE", "BEHIND", "WRITE LOCK", "LEASE"];
    let connected = mounts["connected"]
        .as_array()
        .filter(|mounts| !mounts.is_empty())?;
    let rows = connected.iter().map(|mount| {
        let [name, address, state, lease] =
            ["name", "address", "state", "lease"].map(|key| text(&mount[key]));
        let lock = (mount["write_lock"] == true).then(|| "held".to_owned());
        let state = state.replace('_', " ");
        let lock = lock.unwrap_or_default();
        [name, address, state, lag(mount), lock, lease]
    });
    Some(table(&headers, rows))
}

fn lag(progress: &Value) -> String {
    match progress["lag_entries"].as_u64().unwrap_or(0) {
        1 => "1 entry".to_owned(),
        entries => format!("{entries} entries"),
    }
}

fn archive(archive: &Value) -> String {
    let timeline = archive["timeline"]
        .as_u64()
        .map(|id| format!(" (timeline {id})"));
    // Not rounded, so that both ends are valid targets for `wallaby restore --at`.
    let window = match &archive["recovery_window"] {
        Value::Null => "unknown".to_owned(),
        window => format!("{} to {}", text(&window["from"]), text(&window["to"])),
    };
    let age = archive["oldest_unarchived_seconds"].as_f64();
    let age = age.map_or_else(|| "none".to_owned(), |age| format!("{age:.1} s old"));
    format!(
        "Archive: {}{}\nRecovery window: {window}\nOldest unarchived commit: {age}",
        text(&archive["url"]),
        timeline.unwrap_or_default(),
    )
}

/// Fetches all members from `/nodes`, including non-voters.
pub(crate) fn members(cluster: &Cluster) -> Result<Vec<Value>, ClientError> {
    let mut nodes = cluster.json("/nodes?ver=2&nonvoters&timeout=2s")?;
    match nodes["nodes"].take() {
        Value::Array(members) => Ok(members),
        _ => Err(ClientError::UnexpectedResponse(cluster.node())),
    }
}

/// Formats the members as a table.
pub(crate) fn overview(members: &[Value]) -> String {
    let headers = [
        "NODE", "ROLE", "ADDRESS", "VERSION", "RTT", "BEHIND", "DATABASE",
    ];
    let leader = members.iter().find(|member| member["leader"] == true);
    let rows = members.iter().map(|member| {
        let details = &member["wallaby"];
        let is_reachable = member["reachable"] == true;
        let round_trip = details["round_trip_seconds"].as_f64();
        let behind = match &details["catch_up"]["percent"] {
            Value::Null if !is_reachable => "unreachable".to_owned(),
            Value::Null => lag(details),
            percent => format!("receiving snapshot, {percent}%"),
        };
        let database = match leader {
            _ if !is_reachable => "",
            Some(leader) if is_equal(leader, member) => "equal",
            Some(leader) if differs(leader, member) => "DIFFERENT",
            _ => "catching up",
        };
        [
            text(&member["id"]),
            text(&details["role"]),
            text(&member["api_addr"]),
            text(&member["version"]),
            round_trip.map_or_else(String::new, |seconds| format!("{:.1} ms", seconds * 1e3)),
            behind,
            database.to_owned(),
        ]
    });
    table(&headers, rows)
}

/// Whether both nodes have the same data index and the same database hash.
fn is_equal(leader: &Value, member: &Value) -> bool {
    has_same_index(leader, member) && hash(leader) == hash(member)
}

/// Whether both nodes have the same data index but different hashes, which means divergence.
fn differs(leader: &Value, member: &Value) -> bool {
    has_same_index(leader, member) && hash(leader) != hash(member)
}

fn has_same_index(leader: &Value, member: &Value) -> bool {
    let is_reachable = member["reachable"] == true;
    is_reachable && index(leader).is_some() && index(leader) == index(member)
}

/// The index of the last log entry that changed the member's database.
fn index(member: &Value) -> Option<u64> {
    member["wallaby"]["data_index"].as_u64()
}

fn hash(member: &Value) -> &Value {
    &member["wallaby"]["database_hash"]
}

/// Formats a string without quotes, null as the empty string, and any other value as JSON.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// How long the command waits for pending checks without `-wait`. Most run within a few seconds of
/// a start or an election, and a script that alerts on the exit status should not fire for that.
const PENDING_TIMEOUT: Duration = Duration::from_secs(6);
/// The polling interval of `-wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
