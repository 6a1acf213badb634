//! `wallaby database recover`: gives new replicas to databases that have lost their quorum.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::{Value, json};
use ureq::http::Method;
use wallaby_api::databases::Recovered;

use super::{names, path};
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::escape::escape_line;
use crate::output::report;
use crate::prompt::confirm;
use crate::switch::switch;

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("databases").required(true).args(["name", "all"]))]
pub(super) struct RecoverFlags {
    /// Name of the database, or _catalog.
    name: Option<String>,
    /// Recover the catalog and every database that has lost its quorum.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    all: bool,
    /// Take this copy, instead of the one that provably continues the others.
    #[arg(long, value_name = "SOURCE", value_parser = ["survivor", "archive"])]
    from: Option<String>,
    /// Accept the possible loss of writes without asking for confirmation.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    yes: bool,
}

/// Returns the outcome as text and as JSON.
pub(super) fn run(
    cluster: &Cluster,
    connection: &ClusterFlags,
    flags: &RecoverFlags,
) -> Result<(String, Value), ClientError> {
    let name = flags.name.as_deref().unwrap_or_default();
    let (subject, path) = if flags.all {
        ("Each database without a quorum".to_owned(), None)
    } else {
        (format!("Database {name}"), Some(path(name, "/recover")?))
    };
    let copy = flags.from.as_deref().unwrap_or("newest copy");
    let warning = format!(
        "{subject} will continue from the {copy}. Acknowledged writes that have not reached the \
         {copy} will be lost, even if the other nodes return. Those must be stopped, and not \
         merely cut off."
    );
    confirm(flags.yes, &warning)?;
    let Some(path) = path else {
        let body = json!({ "from": flags.from, "if_needed": true });
        return recover_all(cluster, connection, &body);
    };
    let reply = cluster.exchange(Method::POST, &path, &json!({ "from": flags.from }))?;
    let Recovered { message } = cluster.decode(&reply)?;
    Ok((escape_line(&message.unwrap_or_default()), reply))
}

fn recover_all(
    cluster: &Cluster,
    connection: &ClusterFlags,
    body: &Value,
) -> Result<(String, Value), ClientError> {
    if recover(cluster, "_catalog", body)? {
        // A recovery does not wait for a slow store, and the list would lack adopted databases.
        recover(cluster, "_catalog", body)?;
    }
    let names = names(cluster)?;
    let next = AtomicUsize::new(0);
    let recovered = AtomicUsize::new(0);
    let work = || {
        let cluster = Cluster::for_admin(connection)?;
        let mut left = Vec::new();
        while let Some(name) = names.get(next.fetch_add(1, Ordering::Relaxed)) {
            match recover(&cluster, name, body) {
                Ok(was_needed) => {
                    recovered.fetch_add(was_needed.into(), Ordering::Relaxed);
                }
                Err(error) => {
                    let json = json!({ "database": name, "error": error.to_string() });
                    report(format_args!("Not recovered: {name}: {error}"), &json);
                    left.push(name.clone());
                }
            }
        }
        Ok(left)
    };
    let left = thread::scope(|scope| {
        let workers = [(); RECOVERIES_MAX].map(|()| scope.spawn(work));
        let results = workers.map(|worker| worker.join().expect("a worker does not panic"));
        results.into_iter().collect::<Result<Vec<_>, ClientError>>()
    });
    let mut left = left?.concat();
    if !left.is_empty() {
        left.sort_unstable();
        return Err(ClientError::NotRecovered(left));
    }
    let recovered = recovered.into_inner();
    let intact = names.len() - recovered;
    Ok((
        format!("Databases recovered: {recovered}. Not in need of recovery: {intact}."),
        json!({ "recovered": recovered, "intact": intact }),
    ))
}

/// Recovers a database and prints the outcome. Returns `false` if the database has a quorum.
fn recover(cluster: &Cluster, name: &str, body: &Value) -> Result<bool, ClientError> {
    let reply = cluster.exchange(Method::POST, &path(name, "/recover")?, body)?;
    let Recovered { message } = cluster.decode(&reply)?;
    if let Some(message) = &message {
        report(message, &json!({ "database": name, "message": message }));
    }
    Ok(message.is_some())
}

/// Twice the number of groups that a cluster founds at once, so that comparisons run meanwhile.
const RECOVERIES_MAX: usize = 16;
