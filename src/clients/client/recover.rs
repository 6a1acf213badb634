//! `wallaby recover`: shows what a recovery would lose, and performs it after confirmation.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use ureq::http::{Method, StatusCode};
use wallaby_api::recover::{Confirmed, CopyPlan, DatabasePlan, Fate, Plan, RecoverRequest};
use wallaby_api::remedy::{quote, quote_list};

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::escape::{escape, escape_line};
use crate::output::{note, report};
use crate::prompt::confirm;
use crate::remedy;
use crate::table::table;

/// The flags of `wallaby recover`.
#[derive(Clone, clap::Args)]
pub struct RecoverFlags {
    /// Comma-separated IDs of the nodes that are stopped for good, and not merely cut off.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    lost: Vec<String>,
    /// The copy to keep where none has all commits: a node's ID, `archive`, or `survivor` for the
    /// newest replica. With NAME, this copy is kept in any case.
    #[arg(long, value_name = "COPY")]
    from: Option<String>,
    /// Let a cluster serve again whose nodes have stopped because a recovery has replaced it.
    #[arg(long, conflicts_with_all = ["lost", "from", "name"])]
    resume: bool,
    /// Give up if a node takes longer than this to restart and rejoin.
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    wait_seconds: u64,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Connection settings.
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Recover only this database, which may be `default` or `_catalog`.
    name: Option<String>,
}

/// Recovers the databases that need it.
///
/// # Errors
/// A node is neither reachable nor named as lost, the plan is not confirmed, or a database could
/// not be recovered. The command can be repeated after any error.
pub fn run(flags: &RecoverFlags) -> Result<(), ClientError> {
    let cluster = Cluster::for_admin(&flags.cluster)?;
    if flags.resume {
        return flags.resume(&cluster);
    }
    let warning = if flags.lost.is_empty() { PLAN } else { WARNING };
    let mut flags = flags.clone();
    let mut recovered = BTreeSet::new();
    // A recovered catalog can reveal databases, or replicas, that the first plan did not know.
    for round in 0.. {
        let mut plan = flags.plan(&cluster)?;
        // The empty replacement of a lost node takes part, so its restart must be waited for.
        flags.lost.retain(|name| !plan.survivors.contains(name));
        // The catalog is completed once. What it could not read then is in the notes.
        let is_done = |it: &DatabasePlan| it.is_completion() && recovered.contains(&it.name);
        plan.databases.retain(|it| !is_done(it));
        if plan.databases.is_empty() {
            // An earlier call may have been interrupted.
            if !plan.joining.is_empty() {
                flags.wait_rejoined(&cluster)?;
            }
            break;
        }
        report(escape(&describe(&plan)), &json!({ "plan": plan }));
        let is_impossible = |it: &&DatabasePlan| it.obstacle.is_some() || round == ROUNDS_MAX;
        let impossible = plan.databases.iter().filter(is_impossible);
        let mut failed = Vec::from_iter(impossible.map(|it| it.name.clone()));
        // No other database can be recovered without the default one.
        if failed.len() < plan.databases.len() && !failed.iter().any(|name| name == DEFAULT) {
            confirm(flags.yes, warning)?;
            failed.extend(flags.perform(&cluster, &plan)?);
        }
        if !failed.is_empty() {
            failed.sort_unstable();
            return Err(ClientError::NotRecovered(failed));
        }
        recovered.extend(plan.databases.into_iter().map(|it| it.name));
    }
    let text = if recovered.is_empty() { INTACT } else { DONE };
    report(text, &json!({ "recovered": recovered }));
    Ok(())
}

impl RecoverFlags {
    fn request(&self, database: Option<&str>, confirmed: Option<Confirmed>) -> RecoverRequest {
        RecoverRequest {
            lost: self.lost.clone(),
            database: database.map(str::to_owned),
            from: self.from.clone(),
            confirmed,
            resume: self.resume,
        }
    }

    fn resume(&self, cluster: &Cluster) -> Result<(), ClientError> {
        confirm(self.yes, RESUMPTION)?;
        let plan = send(cluster, &self.request(None, None))?;
        let mut text = format!("Resumed: node {}.", plan.survivors.join(", node "));
        if !plan.silent.is_empty() {
            text += &format!(
                " No response: node {}. {SILENT}",
                plan.silent.join(", node ")
            );
        }
        let json = json!({ "resumed": plan.survivors, "silent": plan.silent });
        report(escape_line(&text), &json);
        Ok(())
    }

    /// Asks for a plan. Waits while the nodes are busy with an earlier call of the command.
    fn plan(&self, cluster: &Cluster) -> Result<Plan, ClientError> {
        let request = self.request(self.name.as_deref(), None);
        let started = Instant::now();
        let plan = loop {
            match send(cluster, &request) {
                Err(error) if is_unavailable(&error) && started.elapsed() < BUSY_TIMEOUT => {
                    thread::sleep(POLL_INTERVAL);
                }
                plan => break plan?,
            }
        };
        if plan.unexplained.is_empty() {
            return Ok(plan);
        }
        let mut command = format!("`wallaby recover --lost {}", quote_list(&plan.silent));
        command.extend(
            self.from
                .iter()
                .map(|from| format!(" --from {}", quote(from))),
        );
        command.extend(self.name.iter().map(|name| format!(" {}", quote(name))));
        command.push('`');
        Err(ClientError::NotNamedAsLost {
            command: remedy::with_connection(&command, &self.cluster),
            silent: plan.unexplained,
        })
    }

    /// Performs the possible parts of a plan, and returns the databases that it has not recovered.
    fn perform(&self, cluster: &Cluster, plan: &Plan) -> Result<Vec<String>, ClientError> {
        let find = |name| plan.databases.iter().find(|it| it.name == name);
        if let Some(default) = find(DEFAULT) {
            note("Recovering the default database. The nodes restart by themselves.");
            match self.recover(cluster, plan, default) {
                // The node may have restarted before its response has left.
                Err(error) if is_restarting(&error) => {}
                result => result?,
            }
        }
        self.wait_rejoined(cluster)?;
        match find(CATALOG) {
            Some(catalog) if catalog.obstacle.is_some() => return Ok(Vec::new()),
            Some(catalog) => self.recover(cluster, plan, catalog)?,
            None => {}
        }
        let mut named = Vec::from_iter(&plan.databases);
        named.retain(|it| it.obstacle.is_none() && ![DEFAULT, CATALOG].contains(&&*it.name));
        let next = AtomicUsize::new(0);
        let work = || {
            let cluster = Cluster::for_admin(&self.cluster)?;
            let mut left = Vec::new();
            while let Some(database) = named.get(next.fetch_add(1, Ordering::Relaxed)) {
                if let Err(error) = self.recover(&cluster, plan, database) {
                    let name = &database.name;
                    let json = json!({ "database": name, "error": error.to_string() });
                    report(format_args!("Not recovered: {name}: {error}"), &json);
                    left.push(name.clone());
                }
            }
            Ok(left)
        };
        let left = thread::scope(|scope| {
            let workers = [(); RECOVERIES_MAX].map(|()| scope.spawn(work));
            let results = workers.map(|worker| worker.join().expect("a worker does not panic"));
            results.into_iter().collect::<Result<Vec<_>, ClientError>>()
        });
        Ok(left?.concat())
    }

    fn recover(
        &self,
        cluster: &Cluster,
        plan: &Plan,
        database: &DatabasePlan,
    ) -> Result<(), ClientError> {
        let confirmed = Confirmed {
            digest: database.digest.clone(),
            aside: plan.aside,
        };
        let request = self.request(Some(&database.name), Some(confirmed));
        for text in send(cluster, &request)?.notes {
            note(escape_line(&text));
        }
        Ok(())
    }

    /// Waits until the default database has a quorum, and all survivors as its members.
    fn wait_rejoined(&self, cluster: &Cluster) -> Result<(), ClientError> {
        let request = self.request(Some(DEFAULT), None);
        let started = Instant::now();
        let mut noted = started;
        loop {
            let awaited = match send(cluster, &request) {
                Ok(plan) if !plan.unexplained.is_empty() => {
                    format!(
                        "no response from node {}; start a stopped node, or add it to --lost",
                        plan.unexplained.join(" or node ")
                    )
                }
                Ok(plan) if !plan.databases.is_empty() => {
                    return Err(ClientError::RecoveryCancelled);
                }
                Ok(plan) if plan.joining.is_empty() => return Ok(()),
                Ok(plan) => format!("not rejoined yet: node {}", plan.joining.join(", node ")),
                Err(error) if is_restarting(&error) => error.to_string(),
                Err(error) => return Err(error),
            };
            if started.elapsed().as_secs() >= self.wait_seconds {
                return Err(ClientError::RecoveryUnfinished(awaited));
            } else if noted.elapsed() >= NOTE_INTERVAL {
                note(escape_line(&format!("Waiting: {awaited}")));
                noted = Instant::now();
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn send(cluster: &Cluster, request: &RecoverRequest) -> Result<Plan, ClientError> {
    cluster.decode(&cluster.exchange(Method::POST, "/recover", &json!(request))?)
}

const fn is_unavailable(error: &ClientError) -> bool {
    let ClientError::Rejected { status, .. } = error else {
        return false;
    };
    matches!(*status, StatusCode::SERVICE_UNAVAILABLE)
}

fn is_restarting(error: &ClientError) -> bool {
    match error {
        // A node that shuts down answers its running requests with status 409.
        ClientError::Rejected { status, .. } => {
            status.is_server_error() || *status == StatusCode::CONFLICT
        }
        ClientError::Unreachable(_) | ClientError::OutcomeUnknown { .. } => true,
        _ => false,
    }
}

fn describe(plan: &Plan) -> String {
    let mut rows = Vec::new();
    let mut lines = Vec::new();
    for database in &plan.databases {
        let name = &database.name;
        rows.extend(database.copies.iter().map(|copy| row(name, copy)));
        lines.extend(database.note.iter().map(|note| format!("{name}: {note}.")));
        let obstacle = database.obstacle.iter();
        lines.extend(obstacle.map(|obstacle| format!("Cannot recover {name}: {obstacle}.")));
    }
    let copies = || plan.databases.iter().flat_map(|database| &database.copies);
    if copies().any(|copy| copy.fate == Fate::Source) {
        lines.push(LOSS.to_owned());
    }
    // A node that does not continue the default database rejoins with a new copy.
    let default = plan.databases.iter().filter(|it| it.name == DEFAULT);
    let mut survivors = default.flat_map(|it| &it.copies);
    let has_rejoining = survivors.any(|copy| copy.node.is_some() && copy.fate != Fate::Source);
    if has_rejoining || copies().any(|copy| copy.fate == Fate::Discarded) {
        let aside = plan.aside;
        lines.push(format!(
            "Copies that are set aside stay in their data directories, in replaced-{aside}."
        ));
    }
    let headers = ["DATABASE", "COPY", "LAST COMMIT", "AT", "PLAN"];
    let table = (!rows.is_empty()).then(|| table(&headers, rows) + "\n\n");
    table.unwrap_or_default() + &lines.join("\n")
}

fn row(database: &str, copy: &CopyPlan) -> [String; 5] {
    let place = match &copy.node {
        None => "archive".to_owned(),
        Some(node) if copy.lacks_log => format!("node {node}, without its log"),
        Some(node) => format!("node {node}"),
    };
    let about = if copy.lacks_log { "about " } else { "" };
    let fate = match copy.fate {
        Fate::Source => "continue from here",
        Fate::Contained => "not needed",
        Fate::Discarded => "LOSE the commits that only this copy has",
        Fate::Undecided => "?",
    };
    [
        database.to_owned(),
        place,
        format!("{about}{}", copy.index),
        copy.time.clone().unwrap_or_else(|| "unknown".to_owned()),
        fate.to_owned(),
    ]
}

const DEFAULT: &str = "default";
const CATALOG: &str = "_catalog";
const LOSS: &str = "If a lost node or log had later commits, they cannot be recovered.";
const PLAN: &str = "The databases will be recovered as shown.";
const WARNING: &str = "The lost nodes must never run again with their data.";
const RESUMPTION: &str = "This cluster will accept writes again, without those that the recovered \
    cluster has accepted.";
const SILENT: &str = "If such a node was in the recovered cluster, start it with an empty data \
    directory. If it stays stopped after its start, repeat this command. Then run `wallaby \
    status`.";
const INTACT: &str = "Every database has a quorum, and none has diverged. Nothing was changed.";
const DONE: &str = "The databases are recovered. If nodes were lost, start new ones with empty \
    data directories. Then run `wallaby status --wait`.";
const ROUNDS_MAX: usize = 3;
/// Twice the number of groups that a cluster founds at once, so that comparisons run meanwhile.
const RECOVERIES_MAX: usize = 16;
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
