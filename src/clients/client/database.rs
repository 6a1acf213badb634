//! `wallaby database`: manages named databases through the platform API.

mod create;

use bytesize::ByteSize;
use serde_json::{Value, json};
use ureq::http::{Method, StatusCode};
use wallaby_api::databases::{Configuration, Database, Replica};

use crate::address::{self, DATABASES};
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::escape::escape_line;
use crate::output::report;
use crate::prompt::confirm;
use crate::restore::{self, RestoreOptions};
use crate::switch::switch;
use crate::table::table;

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
        #[arg(long)]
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
        #[arg(long)]
        purge: bool,
        /// Delete without asking for confirmation.
        #[arg(long)]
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
    /// The same as `wallaby restore --database NAME`. The name and the tokens stay.
    Restore {
        /// Name of the database.
        name: String,
        #[command(flatten)]
        options: Box<RestoreOptions>,
    },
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
            let settings: Configuration = cluster.decode(&reply)?;
            let summary = format!("Size limit of {name}: {}", size_limit(settings.size_limit));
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
            let settings: Configuration = cluster.decode(&reply)?;
            let switches = switches(settings.delete_protection, settings.block_writes);
            (format!("Settings of {name}: {switches}"), reply)
        }
        Action::Restore { name, options } => {
            return restore::run_for_database(&flags.cluster, name, options);
        }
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
    let json = cluster.json(&format!("{DATABASES}?deleted={deleted}"))?["databases"].take();
    let databases: Vec<Database> = cluster.decode(&json)?;
    let rows = databases.into_iter().map(|database| {
        let replicas = database.replicas.into_iter().flatten();
        let states: Vec<_> = replicas.map(|replica| replica.state).collect();
        let cells = [
            database.name,
            database.state,
            database.health.unwrap_or_default(),
            database.nodes.join(","),
            size_limit(database.size_limit),
            database.deleted_at.unwrap_or(database.created_at),
            states.join(","),
        ];
        cells.map(|cell| escape_line(&cell))
    });
    let time = if deleted { "DELETED" } else { "CREATED" };
    let headers = [
        "NAME", "STATE", "HEALTH", "NODES", "LIMIT", time, "REPLICAS",
    ];
    Ok((table(&headers, rows), json))
}

fn show(cluster: &Cluster, name: &str) -> Result<(String, Value), ClientError> {
    let mut json = cluster.json(&path(name, "?replicas")?)?["database"].take();
    let database: Database = cluster.decode(&json)?;
    let replicas: Vec<_> = database.replicas.iter().flatten().map(replica).collect();
    // Only the size needs a quorum. Without one, the operator most needs to see the nodes.
    let size = match cluster.send_once(Method::GET, &path(name, "/usage?timeout=5s")?) {
        Ok(mut reply) => {
            json["storage_bytes"] = reply["database"]["usage"]["storage_bytes"].take();
            ByteSize(cluster.decode(&json["storage_bytes"])?).to_string()
        }
        Err(error) => format!("unknown: {error}"),
    };
    let settings = switches(database.delete_protection, database.block_writes);
    let parent = database.parent.map(|parent| parent.name);
    let lines = [
        ("Name", escape_line(&database.name)),
        ("ID", escape_line(&database.id)),
        ("State", escape_line(&database.state)),
        ("URL", escape_line(&database.url)),
        ("Nodes", escape_line(&database.nodes.join(","))),
        ("Replicas", replicas.join(&format!("\n{:12}", ""))),
        ("Group", escape_line(&database.group_id.unwrap_or_default())),
        ("Size", size),
        ("Size limit", size_limit(database.size_limit)),
        ("Settings", settings),
        ("Created", escape_line(&database.created_at)),
        ("Fork of", escape_line(&parent.unwrap_or_default())),
    ];
    let lines = lines.iter().filter(|(_, value)| !value.is_empty());
    let lines: Vec<_> = lines
        .map(|(label, value)| format!("{label:12}{value}"))
        .collect();
    Ok((lines.join("\n"), json))
}

fn delete(
    cluster: &Cluster,
    name: &str,
    purge: bool,
    is_confirmed: bool,
) -> Result<(String, Value), ClientError> {
    if name == "default" {
        return Err(UsageError::DeletingDefault.into());
    }
    let which = match fetch(cluster, name) {
        Err(ClientError::Rejected {
            status: StatusCode::NOT_FOUND,
            ..
        }) if purge => "last deleted",
        found => found.map(|_| "live")?,
    };
    let (done, consequence) = if purge {
        (
            "purged. Its files and its archive are destroyed in the background, and `wallaby \
             status` warns if the store keeps them",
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

fn switches(delete_protection: bool, block_writes: bool) -> String {
    let [protection, block] =
        [delete_protection, block_writes].map(|is_on| if is_on { "on" } else { "off" });
    format!("delete_protection {protection}, block_writes {block}")
}

fn replica(replica: &Replica) -> String {
    let state = escape_line(&format!("{}: {}", replica.node, replica.state));
    match &replica.reason {
        Some(reason) => format!("{state} ({reason})"),
        None => state,
    }
}

fn size_limit(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "none".to_owned(), |bytes| ByteSize(bytes).to_string())
}
