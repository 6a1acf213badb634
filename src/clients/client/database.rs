//! `wallaby database`: manages named databases through the platform API.

mod create;
mod recover;

use bytesize::ByteSize;
use serde_json::{Value, json};
use ureq::http::{Method, StatusCode};
use wallaby_archive::timestamp;

use crate::address;
use crate::archive_flags::past_time;
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::output::report;
use crate::prompt::confirm;
use crate::status::text;
use crate::switch::switch;
use crate::table::table;
use crate::transfer::await_load;

pub(crate) const DATABASES: &str = "/v1/organizations/default/databases";

/// The flags of `wallaby database`.
#[derive(clap::Args)]
#[command(mut_args(ClusterFlags::for_admin_actions))]
pub struct DatabaseFlags {
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a database: empty, from a file, or as a fork of another one.
    Create(create::CreateFlags),
    /// List the databases, without waking any.
    List {
        /// List the deleted databases that can still be brought back.
        #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
            default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
        deleted: bool,
    },
    /// Show the state, URL, nodes and size of a database.
    Show {
        /// Name of the database.
        name: String,
    },
    /// Delete a database, and revoke its tokens.
    Delete {
        /// Name of the database.
        name: String,
        /// Also destroy its files and its archive, so that it cannot be brought back.
        #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
            default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
        purge: bool,
        /// Delete without asking for confirmation.
        #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
            default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
        yes: bool,
    },
    /// Bring back the most recently deleted database of a name.
    Undelete {
        /// Name of the database.
        name: String,
    },
    /// Set or remove the size limit of a database.
    Limit {
        /// Name of the database.
        name: String,
        /// A size such as 500MB or 2GiB, or 0 for no limit.
        size: ByteSize,
    },
    /// Protect a database from deletion, or block its writes.
    #[command(group = clap::ArgGroup::new("setting").required(true).multiple(true))]
    Configure {
        /// Name of the database.
        name: String,
        /// Reject `delete`, also with --purge.
        #[arg(long, group = "setting", num_args = 0..=1, require_equals = true,
            default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
        delete_protection: Option<bool>,
        /// Reject the writes and loads of all clients.
        #[arg(long, group = "setting", num_args = 0..=1, require_equals = true,
            default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
        block_writes: Option<bool>,
    },
    /// Return a database to an archived state. Its name and its tokens stay.
    Restore {
        /// Name of the database.
        name: String,
        /// The time to return to, which is UTC unless it has an offset.
        #[arg(long, value_name = "TIME", required_unless_present = "position")]
        at: Option<String>,
        /// Undo the restore that has printed this position.
        #[arg(long, conflicts_with = "at")]
        position: Option<String>,
    },
    /// Give new replicas to a database that has lost its quorum for good.
    Recover(recover::RecoverFlags),
}

/// Performs the action, and prints its outcome.
///
/// # Errors
/// The database does not exist, the action is not confirmed, or the request failed.
pub fn run(flags: &DatabaseFlags) -> Result<(), ClientError> {
    let cluster = Cluster::for_admin(&flags.cluster)?;
    let (summary, json) = match &flags.action {
        Action::Create(flags) => create::run(&cluster, flags)?,
        Action::List { deleted } => list(&cluster, *deleted)?,
        Action::Show { name } => show(&cluster, name)?,
        Action::Delete { name, purge, yes } => delete(&cluster, name, *purge, *yes)?,
        Action::Undelete { name } => {
            let mut reply =
                cluster.exchange(Method::POST, &path(name, "/undelete")?, &json!({}))?;
            let summary = format!("Brought back database {name}. Its old tokens stay revoked.");
            (summary, reply["database"].take())
        }
        Action::Limit { name, size } => {
            let limit = json!({ "size_limit": size.0 });
            let reply = cluster.exchange(Method::PATCH, &path(name, "/configuration")?, &limit)?;
            let summary = format!("Size limit of {name}: {}", size_limit(&reply));
            (summary, reply)
        }
        Action::Configure {
            name,
            delete_protection,
            block_writes,
        } => {
            let change =
                json!({ "delete_protection": delete_protection, "block_writes": block_writes });
            let reply = cluster.exchange(Method::PATCH, &path(name, "/configuration")?, &change)?;
            (format!("Settings of {name}: {}", switches(&reply)), reply)
        }
        Action::Restore { name, at, position } => {
            let at = at
                .as_deref()
                .map(past_time)
                .transpose()?
                .map(timestamp::text);
            let point = json!({ "timestamp": at, "position": position });
            let reply = await_load(&cluster, || {
                cluster.post_once(&path(name, "/restore")?, &point)
            })?;
            let undo = format!(
                "wallaby database restore {name} --position {}",
                text(&reply["undo"]["position"])
            );
            (
                format!("Restored database {name}. To undo that, run:\n{undo}"),
                reply,
            )
        }
        Action::Recover(recovery) => recover::run(&cluster, &flags.cluster, recovery)?,
    };
    report(summary, &json);
    Ok(())
}

/// The URL path of an operation on a database.
pub(crate) fn path(name: &str, operation: &str) -> Result<String, UsageError> {
    Ok(format!(
        "{DATABASES}/{}{operation}",
        address::database_segment(name)?
    ))
}

fn fetch(cluster: &Cluster, name: &str) -> Result<Value, ClientError> {
    Ok(cluster.json(&path(name, "")?)?["database"].take())
}

/// Returns the outcome as text and as JSON, as the functions below do.
fn list(cluster: &Cluster, deleted: bool) -> Result<(String, Value), ClientError> {
    let databases = cluster.json(&format!("{DATABASES}?deleted={deleted}"))?["databases"].take();
    let (header, time) = if deleted {
        ("DELETED", "deleted_at")
    } else {
        ("CREATED", "created_at")
    };
    let rows = databases.as_array().into_iter().flatten().map(|database| {
        let [name, state, health, time] =
            ["Name", "state", "health", time].map(|key| text(&database[key]));
        [
            name,
            state,
            health,
            nodes(database),
            size_limit(database),
            time,
            Vec::from_iter(replicas(database).map(|replica| text(&replica["state"]))).join(","),
        ]
    });
    Ok((
        table(
            &[
                "NAME", "STATE", "HEALTH", "NODES", "LIMIT", header, "REPLICAS",
            ],
            rows,
        ),
        databases,
    ))
}

fn show(cluster: &Cluster, name: &str) -> Result<(String, Value), ClientError> {
    let mut database = match cluster.json(&path(name, "?replicas")?) {
        // Release 0.4 does not know the parameter.
        Err(ClientError::Rejected {
            status: StatusCode::BAD_REQUEST,
            ..
        }) => fetch(cluster, name)?,
        reply => reply?["database"].take(),
    };
    let states = Vec::from_iter(replicas(&database).map(|replica| {
        let [node, state] = ["node", "state"].map(|key| text(&replica[key]));
        let reason = replica["reason"]
            .as_str()
            .map(|reason| format!(" ({reason})"));
        format!("{node}: {state}{}", reason.unwrap_or_default())
    }));
    // Only the size needs a quorum. Without one, the operator most needs to see the nodes.
    let size = match cluster.send_once(Method::GET, &path(name, "/usage?timeout=5s")?) {
        Ok(mut reply) => {
            database["storage_bytes"] = reply["database"]["usage"]["storage_bytes"].take();
            size(&database["storage_bytes"]).unwrap_or_default()
        }
        Err(error) => format!("unknown: {error}"),
    };
    let lines = [
        ("Name", text(&database["Name"])),
        ("ID", text(&database["DbId"])),
        ("State", text(&database["state"])),
        ("URL", text(&database["url"])),
        ("Nodes", nodes(&database)),
        ("Replicas", states.join(&format!("\n{:12}", ""))),
        ("Group", text(&database["group_id"])),
        ("Size", size),
        ("Size limit", size_limit(&database)),
        ("Settings", switches(&database)),
        ("Created", text(&database["created_at"])),
        ("Fork of", text(&database["parent"]["name"])),
    ];
    let lines = lines.iter().filter(|(_, value)| !value.is_empty());
    let lines: Vec<_> = lines
        .map(|(label, value)| format!("{label:12}{value}"))
        .collect();
    Ok((lines.join("\n"), database))
}

fn delete(
    cluster: &Cluster,
    name: &str,
    purge: bool,
    is_confirmed: bool,
) -> Result<(String, Value), ClientError> {
    let which = match fetch(cluster, name) {
        Err(ClientError::Rejected {
            status: StatusCode::NOT_FOUND,
            ..
        }) if purge => "last deleted",
        found => found.map(|_| "live")?,
    };
    let (done, consequence) = if purge {
        (
            "purged. Its files and its archive are destroyed in the background",
            "This cannot be undone.".to_owned(),
        )
    } else {
        let undo = format!("`wallaby database undelete {name}` works for the retention period.");
        ("deleted, and its tokens revoked", undo)
    };
    confirm(
        is_confirmed,
        &format!("The {which} database {name} will be {done}. {consequence}"),
    )?;
    // A repeated purge would destroy an earlier database of the same name.
    cluster.send_once(Method::DELETE, &path(name, &format!("?purge={purge}"))?)?;
    let json = json!({ "deleted": name, "purged": purge });
    Ok((format!("Database {name} is {done}."), json))
}

fn switches(database: &Value) -> String {
    let describe = |key| format!("{key} {}", if database[key] == true { "on" } else { "off" });
    ["delete_protection", "block_writes"]
        .map(describe)
        .join(", ")
}

fn replicas(database: &Value) -> impl Iterator<Item = &Value> {
    database["replicas"].as_array().into_iter().flatten()
}

fn nodes(database: &Value) -> String {
    let nodes = database["nodes"].as_array().into_iter().flatten();
    nodes.map(text).collect::<Vec<_>>().join(",")
}

fn size(bytes: &Value) -> Option<String> {
    Some(ByteSize(bytes.as_u64()?).to_string())
}

fn size_limit(database: &Value) -> String {
    size(&database["size_limit"]).unwrap_or_else(|| "none".to_owned())
}
