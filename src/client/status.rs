//! `wallaby status`: the members, how far each is, what is wrong, and what to do about it.

use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::out::say;
use crate::switch::switch;
use crate::table::table;
use crate::{ClientError, Cluster, ClusterFlags};

/// The flags of `wallaby status`.
#[derive(clap::Args)]
pub struct StatusFlags {
    /// Which cluster.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Print JSON, for programs.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub json: bool,
    /// Wait until nothing is wrong, and all have what the leader has by now.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub wait: bool,
}

/// Prints how the cluster is.
///
/// # Errors
/// Nobody answers; or something is wrong, after it was printed.
pub fn run(flags: &StatusFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    // Of the leader when it was first seen: under load nobody is ever equal for long.
    let mut goal = None;
    let status = loop {
        let status = Status::fetch(&cluster);
        let is_final = status.as_ref().is_ok_and(|Status { members, health }| {
            let leader = members.iter().find(|member| member["leader"] == true);
            goal = goal.or_else(|| leader.and_then(index));
            let has_caught_up = goal.is_some() && members.iter().all(|it| index(it) >= goal);
            // Waiting does not make an older version report its health.
            health["status"].is_null() || (health["status"] == "ok" && has_caught_up)
        });
        if is_final || !flags.wait {
            break status?;
        }
        thread::sleep(PAUSE);
    };
    let health = &status.health;
    if flags.json {
        say(json!({
            "status": health["status"],
            "problems": health["problems"],
            "archive": health["archive"],
            "members": status.members,
        }));
    } else {
        say(status.render());
    }
    match health["status"].as_str() {
        Some("ok") => Ok(()),
        Some(_) => Err(ClientError::Unwell),
        None => Err(ClientError::Refused(format!(
            "{} runs a version without health checks; name an upgraded node with -host",
            cluster.node()
        ))),
    }
}

/// The members of a cluster and its health, as one node reports them.
pub(crate) struct Status {
    members: Vec<Value>,
    health: Value,
}

impl Status {
    /// Fetches the members first: that makes the node poll its peers, so the health is current.
    pub(crate) fn fetch(cluster: &Cluster) -> Result<Self, ClientError> {
        Ok(Self {
            members: members(cluster)?,
            health: cluster.json("/status?key=health")?,
        })
    }

    /// The members, the archive, and each problem with its remedy.
    pub(crate) fn render(&self) -> String {
        let mut sections = vec![overview(&self.members)];
        if self.health["archive"].is_object() {
            sections.push(archive(&self.health["archive"]));
        }
        for problem in self.health["problems"].as_array().into_iter().flatten() {
            let [severity, check, node, cause, remedy] =
                ["severity", "check", "node", "cause", "remedy"].map(|key| text(&problem[key]));
            sections.push(format!(
                "{severity}: {check} on {node}\n  {cause}\n  Remedy: {remedy}"
            ));
        }
        sections.join("\n\n")
    }
}

fn archive(archive: &Value) -> String {
    let timeline = archive["timeline"]
        .as_u64()
        .map(|it| format!(" (timeline {it})"));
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

/// What `/nodes` says of all members.
pub(crate) fn members(cluster: &Cluster) -> Result<Vec<Value>, ClientError> {
    let mut nodes = cluster.json("/nodes?ver=2&nonvoters&timeout=2s")?;
    match nodes["nodes"].take() {
        Value::Array(members) => Ok(members),
        _ => Err(ClientError::Refused(format!(
            "{} does not answer as Wallaby does",
            cluster.node()
        ))),
    }
}

/// A line for each member.
pub(crate) fn overview(members: &[Value]) -> String {
    let titles = ["NODE", "ROLE", "ADDRESS", "VERSION", "BEHIND", "DATABASE"];
    let leader = members.iter().find(|member| member["leader"] == true);
    let rows = members.iter().map(|member| {
        let own = &member["wallaby"];
        let is_there = member["reachable"] == true;
        let behind = match &own["catch_up"]["percent"] {
            Value::Null if !is_there => "does not answer".to_owned(),
            Value::Null => match own["lag_entries"].as_u64().unwrap_or(0) {
                1 => "1 entry".to_owned(),
                entries => format!("{entries} entries"),
            },
            percent => format!("receives the database, {percent} %"),
        };
        let database = match leader {
            _ if !is_there => "",
            Some(leader) if is_equal(leader, member) => "equal",
            Some(leader) if differs(leader, member) => "DIFFERENT",
            _ => "on its way",
        };
        [
            text(&member["id"]),
            text(&own["role"]),
            text(&member["api_addr"]),
            text(&member["version"]),
            behind,
            database.to_owned(),
        ]
    });
    table(&titles, rows)
}

/// Whether both have applied the same, and have the same.
fn is_equal(leader: &Value, member: &Value) -> bool {
    is_as_far(leader, member) && hash(leader) == hash(member)
}

/// Whether both have applied the same, and have not the same.
fn differs(leader: &Value, member: &Value) -> bool {
    is_as_far(leader, member) && hash(leader) != hash(member)
}

fn is_as_far(leader: &Value, member: &Value) -> bool {
    let is_there = member["reachable"] == true;
    is_there && index(leader).is_some() && index(leader) == index(member)
}

/// The last entry that has changed its database.
fn index(member: &Value) -> Option<u64> {
    member["wallaby"]["data_index"].as_u64()
}

fn hash(member: &Value) -> &Value {
    &member["wallaby"]["database_hash"]
}

/// A text as it is, anything else as JSON, nothing as nothing.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// From one look to the next.
const PAUSE: Duration = Duration::from_millis(200);
