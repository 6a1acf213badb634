//! `wallaby status`: shows the promises, the problems with their remedies, and the members.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use indicatif::HumanDuration;
use serde::Deserialize;
use serde_json::{Value, json};
use ureq::http::StatusCode;
use wallaby_api::changes::Changes;
use wallaby_api::databases::DatabasesSummary;
use wallaby_api::health::{Archive, Health, HealthStatus, Problem, Verdict};
use wallaby_api::members::MemberDetails;
use wallaby_api::mounts::Mounts;

use crate::changes;
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::escape::escape_line;
use crate::output::{note, report};
use crate::table::table;

/// How long `--wait` gives the nodes of `--host` to join. The list may also name former members.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The flags of `wallaby status`.
#[derive(clap::Args)]
pub struct StatusFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Wait until the cluster is healthy and every node has caught up, or until --stop passes.
    #[arg(long)]
    pub wait: bool,
    /// Like --wait, but give up after this time.
    #[arg(long, value_name = "SECONDS")]
    pub wait_seconds: Option<u64>,
    /// Also fail, or keep waiting, if there is advice: a warning that breaks no promise.
    #[arg(long)]
    pub strict: bool,
    /// Exit with status 0 only if this node can be stopped now, and say whether it can be wiped.
    /// `.` is the node of --host.
    #[arg(long, value_name = "NODE")]
    pub stop: Option<String>,
    /// A mounted application can only be started after its cluster, so `init` does not wait for it.
    #[arg(skip)]
    ignores_application: bool,
}

/// Prints the status of the cluster.
///
/// # Errors
/// No node is reachable, the cluster is not known to be healthy, or the node of `--stop` is needed.
/// In the latter cases the status is still printed.
pub fn run(flags: &StatusFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    let mut status = poll(&cluster, flags)?;
    for problem in status.health.iter_mut().flat_map(|it| &mut it.problems) {
        problem.remedy = crate::remedy::with_connection(&problem.remedy, &flags.cluster);
    }
    let stop = status.node_to_stop(flags);
    let verdict = status.outcome(flags);
    match (stop, &verdict) {
        (Some(_), Err(ClientError::UnknownMember(_) | ClientError::HealthHidden)) => {}
        (Some(node), _) => report(status.render_stop(node), &status.json),
        (None, _) => report(status.render(flags.cluster.host.len()), &status.json),
    }
    verdict
}

/// Waits until the cluster is healthy. Fails, and shows the status, once it has been unhealthy for
/// `timeout` without progress of a restore.
pub(crate) fn wait_healthy(
    cluster: &Cluster,
    connection: &ClusterFlags,
    timeout: Duration,
) -> Result<(), ClientError> {
    let flags = StatusFlags {
        cluster: connection.clone(),
        wait: true,
        wait_seconds: Some(timeout.as_secs()),
        strict: false,
        stop: None,
        ignores_application: true,
    };
    let mut earlier = None;
    loop {
        let status = poll(cluster, &flags)?;
        let Err(error) = status.outcome(&flags) else {
            if status.lacks_only_application() {
                note("The status fails until a mount runs the application, so start that now.");
            }
            return Ok(());
        };
        let progress = status.restore_progress();
        if progress.is_none() || progress == earlier {
            note(status.render(connection.host.len()));
            return Err(error);
        }
        earlier = progress;
    }
}

/// Fetches the status until there is no reason or no time left to wait.
fn poll(cluster: &Cluster, flags: &StatusFlags) -> Result<Status, ClientError> {
    // The target is the leader's index when first seen. Under load the leader keeps advancing, so
    // followers would rarely match its current index.
    let mut target = None;
    let hosts = flags.cluster.host.len();
    let started = Instant::now();
    let mut progress = Progress::default();
    loop {
        let asked_at = Instant::now();
        let status = Status::fetch(cluster);
        let limit = flags.wait_seconds.map(Duration::from_secs);
        let may_wait = limit.map_or(flags.wait, |limit| started.elapsed() < limit);
        let waits = match &status {
            Ok(status) => match status.outcome(flags) {
                Ok(()) => {
                    let may_grow = status.lacks_voters(hosts) && started.elapsed() < JOIN_TIMEOUT;
                    may_wait
                        && flags.stop.is_none()
                        && (may_grow || !status.has_caught_up(&mut target))
                }
                Err(ClientError::HealthPending) => {
                    may_wait || (limit.is_none() && started.elapsed() < PENDING_TIMEOUT)
                }
                Err(ClientError::Unhealthy | ClientError::NodeNeeded(_)) => may_wait,
                Err(_) => false,
            },
            Err(ClientError::Rejected {
                status: StatusCode::UNAUTHORIZED,
                ..
            }) => false,
            Err(_) => may_wait,
        };
        if !waits {
            return status;
        }
        if may_wait {
            let message = match &status {
                Ok(status) => status.waiting_for(flags, target),
                Err(error) => format!("a response: {error}"),
            };
            progress.show(message, started.elapsed());
        }
        // A cluster that takes long to assess needs its time for recovering.
        thread::sleep((asked_at.elapsed() * 4).clamp(POLL_INTERVAL, POLL_INTERVAL * 5));
    }
}

/// Says on stderr what `--wait` is waiting for, when that changes. A short wait is silent.
#[derive(Default)]
struct Progress {
    shown: String,
    quiet_until: Duration,
}

impl Progress {
    fn show(&mut self, message: String, waited: Duration) {
        if waited >= self.quiet_until.max(NOTE_DELAY) && message != self.shown {
            note(format!("Waiting for {}", escape_line(&message)));
            self.shown = message;
            // A reason may contain a number that keeps changing, so the pauses grow.
            self.quiet_until = waited + waited.min(NOTE_PAUSE_MAX);
        }
    }
}

/// A member in `/nodes`. The server writes rqlite's fields by hand, to match Go's encoding.
#[derive(Deserialize)]
pub(crate) struct Member {
    pub(crate) id: String,
    /// The Raft address. Both addresses are absent until they are known.
    #[serde(default)]
    pub(crate) addr: String,
    #[serde(default)]
    api_addr: String,
    version: String,
    voter: bool,
    reachable: bool,
    leader: bool,
    #[serde(rename = "wallaby")]
    details: MemberDetails,
}

/// The members of a cluster and its health, as one node reports them.
pub(crate) struct Status {
    /// The named database that the members, sizes, mounts and recovery window belong to.
    database: Option<String>,
    members: Vec<Member>,
    /// What the node has concluded, or `None` if the credentials do not allow seeing that. The
    /// client prints it, and judges nothing itself.
    health: Option<Health>,
    changes: Option<Changes>,
    mounts: Option<Mounts>,
    /// `None` if the cluster has never had a named database.
    databases: Option<DatabasesSummary>,
    sizes: Value,
    /// The output of `--json`.
    json: Value,
}

impl Status {
    /// Fetches the status, and does so again if the members are out of date. The probe of a dead
    /// leader takes about as long as the election of its successor.
    pub(crate) fn fetch(cluster: &Cluster) -> Result<Self, ClientError> {
        let status = Self::fetch_once(cluster)?;
        let is_reachable = |member: &Member| member.reachable;
        let available = status
            .health
            .as_ref()
            .map(|health| health.promises.available);
        if (available == Some(Verdict::Kept) && !status.leader().is_some_and(is_reachable))
            || (status.check_all().is_ok() && !status.members.iter().all(is_reachable))
        {
            return Self::fetch_once(cluster);
        }
        Ok(status)
    }

    /// Fetches the members first: that makes the node poll its peers, so the health is current.
    fn fetch_once(cluster: &Cluster) -> Result<Self, ClientError> {
        let (database, members) = fetch_members(cluster)?;
        let status = cluster.json("/status?probe")?;
        if !status.is_object() {
            return Err(ClientError::UnexpectedResponse(cluster.node()));
        }
        Ok(Self {
            database,
            members: cluster.decode(&members)?,
            health: cluster.decode(&status["health"])?,
            changes: cluster.decode(&status["changes"])?,
            mounts: cluster.decode(&status["mounts"])?,
            databases: cluster.decode(&status["databases"])?,
            sizes: sizes(&status["store"]),
            json: json_output(&status, &members),
        })
    }

    fn health(&self) -> Result<&Health, ClientError> {
        self.health.as_ref().ok_or(ClientError::HealthHidden)
    }

    fn node_to_stop<'a>(&'a self, flags: &'a StatusFlags) -> Option<&'a str> {
        let node = flags.stop.as_deref()?;
        Some(
            self.sizes["node"]
                .as_str()
                .filter(|_| node == ".")
                .unwrap_or(node),
        )
    }

    /// The outcome of the command, for the cluster or for stopping one node.
    fn outcome(&self, flags: &StatusFlags) -> Result<(), ClientError> {
        match self.node_to_stop(flags) {
            Some(node) => self.check_stop(node)?,
            None if flags.ignores_application && self.lacks_only_application() => {}
            None => self.check_promises()?,
        }
        if flags.strict {
            self.check_all()
        } else {
            Ok(())
        }
    }

    fn check_all(&self) -> Result<(), ClientError> {
        match self.health()?.status {
            HealthStatus::Ok => Ok(()),
            HealthStatus::Pending => Err(ClientError::HealthPending),
            HealthStatus::Warning | HealthStatus::Critical => Err(ClientError::Unhealthy),
        }
    }

    fn lacks_only_application(&self) -> bool {
        self.health.as_ref().is_some_and(|health| {
            let mut checks = health.problems.iter().map(|problem| &problem.check);
            health.verdict == Verdict::Broken
                && health.pending.is_empty()
                && health.promises.redundant.passes()
                && health.promises.recoverable.passes()
                && !health.problems.is_empty()
                && checks.all(|check| check == "mount_lease")
        })
    }

    fn check_promises(&self) -> Result<(), ClientError> {
        match self.health()?.verdict {
            Verdict::Kept | Verdict::NotIntended => Ok(()),
            Verdict::Broken => Err(ClientError::Unhealthy),
            Verdict::Unknown => Err(ClientError::HealthPending),
        }
    }

    fn check_stop(&self, node: &str) -> Result<(), ClientError> {
        let health = self.health()?;
        // Without a leader, the node that responds may not know the members.
        if self.leader().is_some() && !self.members.iter().any(|member| member.id == node) {
            return Err(ClientError::UnknownMember(node.to_owned()));
        }
        match health.stop.get(node).map(|stop| stop.redundant) {
            Some(Verdict::Kept | Verdict::NotIntended) => Ok(()),
            Some(Verdict::Broken) => Err(ClientError::NodeNeeded(node.to_owned())),
            Some(Verdict::Unknown) | None => Err(ClientError::HealthPending),
        }
    }

    fn leader(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.leader)
    }

    /// Whether the cluster has too few voters to lose one, although the user has named more nodes.
    fn lacks_voters(&self, hosts: usize) -> bool {
        let voters = self.members.iter().filter(|member| member.voter);
        voters.count() < hosts.min(3)
    }

    fn has_caught_up(&self, target: &mut Option<u64>) -> bool {
        *target = target.or_else(|| self.leader()?.details.data_index);
        target.is_some() && self.lagging(*target).is_none()
    }

    /// A member that is not known to have reached the index `target`.
    fn lagging(&self, target: Option<u64>) -> Option<&Member> {
        let mut members = self.members.iter();
        members.find(|member| !member.reachable || member.details.data_index < target)
    }

    /// Completes the sentence "Waiting for".
    fn waiting_for(&self, flags: &StatusFlags, target: Option<u64>) -> String {
        if self.leader().is_none() {
            return "a leader. If none is elected, `wallaby status` without --wait says why."
                .to_owned();
        }
        if self.outcome(flags).is_ok() {
            return match self.lagging(target) {
                Some(member) => format!("{} to catch up", node_name("node", &member.id)),
                None => "more nodes to join the cluster".to_owned(),
            };
        }
        let Some(health) = &self.health else {
            return "the health checks".to_owned();
        };
        if let Some(node) = self.node_to_stop(flags)
            && self.check_stop(node).is_err()
            && let Some(stop) = health.stop.get(node)
        {
            let node = node_name("node", node);
            return format!("{node} to be safe to stop: {}", stop.reason);
        }
        if let Some(progress) = self.restore_progress() {
            return format!("the restore. {progress}");
        }
        for (title, verdict, reason) in promises(health) {
            if !verdict.passes() {
                return format!("the cluster to be {}: {reason}", title.to_lowercase());
            }
        }
        match (health.problems.first(), health.pending.first()) {
            (Some(problem), _) => format!("the check {}", subject(&problem.check, &problem.node)),
            (_, Some(pending)) => format!("the check {}", subject(&pending.check, &pending.node)),
            (None, None) => "the health checks".to_owned(),
        }
    }

    /// How far the running downloads, loads and restores of named databases are, if there are any.
    fn restore_progress(&self) -> Option<String> {
        let mut parts = Vec::from_iter(loads(self.health.as_ref()?));
        let restoring = self.databases.as_ref().map_or(0, |all| all.restoring);
        parts.extend((restoring > 0).then(|| format!("Databases left: {restoring}")));
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// The three promises, the limits of the assessment, and the problems.
    fn assessment(&self) -> Vec<String> {
        let Some(health) = &self.health else {
            return Vec::new();
        };
        let mut lines = Vec::from(promises(health).map(|(title, verdict, reason)| {
            format!("{title}: {} ({})", verdict.name(), escape_line(reason))
        }));
        lines.extend(health.notes.iter().map(|note| escape_line(note)));
        lines.extend(loads(health));
        let mut sections = vec![lines.join("\n")];
        let mut remedies = BTreeSet::new();
        let problems = health.problems.iter();
        sections.extend(problems.map(|it| problem(it, remedies.insert(&it.remedy))));
        let pending = health.pending.iter().map(|pending| {
            format!(
                "pending: {} (no result yet)",
                subject(&pending.check, &pending.node)
            )
        });
        sections.push(pending.collect::<Vec<_>>().join("\n"));
        sections.retain(|section| !section.is_empty());
        sections
    }

    fn render_stop(&self, node: &str) -> String {
        let is_safe = self.check_stop(node).is_ok();
        let stop = self
            .health
            .as_ref()
            .and_then(|health| health.stop.get(node));
        let reason = stop.map(|stop| format!(": {}", stop.reason));
        let reason = reason.unwrap_or_default();
        let node = node_name("Node", node);
        let mut sections = self.assessment();
        sections.push(if !is_safe {
            format!("{node} cannot be stopped now{reason}.")
        } else if stop.is_some_and(|stop| stop.redundant == Verdict::Kept) {
            format!("{node} can be stopped or wiped now{reason}.")
        } else {
            format!("warning: {node} can be stopped, but must return with its data{reason}.")
        });
        sections.join("\n\n")
    }

    /// The promises and problems, and then the members, mounts, archive and change data capture.
    /// `hosts` is the number of nodes that the user has named.
    pub(crate) fn render(&self, hosts: usize) -> String {
        let mut sections = self.assessment();
        sections.push(overview(&self.members));
        sections.extend(
            self.members
                .iter()
                .filter_map(|member| self.transfer(member)),
        );
        sections.extend(self.space());
        sections.extend(self.databases.as_ref().map(databases));
        let health = self.health.as_ref();
        sections.extend(health.map(|health| crate::scrub::summary(health.scrub.as_ref())));
        sections.extend(self.mounts.iter().flat_map(mounts));
        if let Some(state) = health.and_then(|health| health.archive.as_ref()) {
            sections.push(archive(state, self.database.as_deref()));
        }
        let capture = self.changes.as_ref().filter(|changes| changes.enabled);
        sections.extend(capture.map(changes::summary));
        if self.check_promises().is_ok() && self.members.len() < hosts.min(3) {
            sections.push(format!(
                "warning: The cluster works, but has only {} of the {hosts} nodes that you have \
                 named. Start the others, or remove them from your list of hosts.",
                self.members.len()
            ));
        } else if self.check_all().is_ok() {
            sections.push("The cluster is healthy: all checks pass.".to_owned());
        } else if self.check_promises().is_ok() {
            sections.push("The promises hold. The warnings above are advice.".to_owned());
        }
        sections.join("\n\n")
    }

    /// The rate and the time left of the snapshot that a member is receiving.
    fn transfer(&self, member: &Member) -> Option<String> {
        let transfer = member.details.catch_up?;
        let rate = transfer.bytes_per_second;
        let percent_left = 100_u64.saturating_sub(transfer.percent.into());
        let bytes = self.sizes["database_bytes"]
            .as_u64()
            .filter(|bytes| *bytes > 0)?;
        let left = Duration::from_secs((bytes / 100 * percent_left).checked_div(rate)?);
        let node = node_name("node", &escape_line(&member.id));
        Some(format!(
            "Snapshot for {node}: {}/s, up to {} left",
            ByteSize(rate),
            HumanDuration(left)
        ))
    }

    /// The sizes on the node that responded, and the free space of every reachable member.
    fn space(&self) -> Option<String> {
        let size = |bytes: &Value| bytes.as_u64().map(ByteSize);
        let [database, wal, log, all] = ["database", "wal", "log", "directory"]
            .map(|name| size(&self.sizes[format!("{name}_bytes")]));
        let mut lines = format!("Database size: {}", database?);
        if let (Some(wal), Some(log), Some(all)) = (wal, log, all) {
            let node = node_name("node", &text(&self.sizes["node"]));
            lines += &format!("\nData directory of {node}: {all}; WAL: {wal}; Raft log: {log}");
        }
        let reachable = self.members.iter().filter(|member| member.reachable);
        let free = reachable.filter_map(|member| {
            let free = ByteSize(member.details.free_bytes?);
            let node = node_name("node", &escape_line(&member.id));
            Some(format!("{free} on {node}"))
        });
        let free: Vec<_> = free.collect();
        if !free.is_empty() {
            lines += &format!("\nFree space: {}", free.join(", "));
        }
        Some(lines)
    }
}

/// The sections of `status` as the node has sent them, with the keys of `health` at the top level.
fn json_output(status: &Value, members: &Value) -> Value {
    let mut json = json!({
        "changes": status["changes"],
        "members": members,
        "mounts": status["mounts"],
        "sizes": sizes(&status["store"]),
    });
    for (key, value) in status["health"].as_object().into_iter().flatten() {
        json[key] = value.clone();
    }
    if let Some(databases) = status.get("databases") {
        json["databases"] = databases.clone();
    }
    json
}

/// The title, the verdict and the reason of each promise.
fn promises(health: &Health) -> [(&str, Verdict, &str); 3] {
    let verdicts = &health.promises;
    let reasons = &health.reasons;
    [
        ("Available", verdicts.available, &reasons.available),
        ("Redundant", verdicts.redundant, &reasons.redundant),
        ("Recoverable", verdicts.recoverable, &reasons.recoverable),
    ]
}

/// Describes each running load, and each download that precedes one.
pub(crate) fn loads(health: &Health) -> impl Iterator<Item = String> {
    let downloads = health.downloads.iter();
    let downloads = downloads.map(|step| format!("Downloading from the archive: {step}"));
    let loads = health.loads.iter().map(|(name, load)| {
        let left = HumanDuration(Duration::from_secs(load.seconds_left));
        format!("Loading database {name}: {}%, {left} left", load.percent)
    });
    downloads.chain(loads)
}

/// Credentials that are limited to some databases get only the size of the database.
fn sizes(store: &Value) -> Value {
    json!({
        "node": store["node_id"],
        "database_bytes": store["sqlite3"]["db_size"],
        "wal_bytes": store["sqlite3"]["wal_size"],
        "log_bytes": store["raft"]["log_size"],
        "directory_bytes": store["dir_size"],
    })
}

/// "node 1", but "node1" for an ID that already has the noun. The console has the same rule.
fn node_name(noun: &str, id: &str) -> String {
    if id.to_ascii_lowercase().starts_with("node") {
        id.to_owned()
    } else {
        format!("{noun} {id}")
    }
}

/// What a failing or pending check concerns.
fn subject(check: &str, node: &str) -> String {
    escape_line(&format!("{check} on {}", node_name("node", node)))
}

fn problem(problem: &Problem, has_new_remedy: bool) -> String {
    let databases = &problem.databases;
    let [severity, cause, remedy] =
        [&problem.severity, &problem.cause, &problem.remedy].map(|text| escape_line(text));
    let subject = subject(&problem.check, &problem.node);
    // "available on node 3" would read as good news. The console has the same rule.
    let is_promise = ["available", "redundant", "recoverable"].contains(&problem.check.as_str());
    let negation = if is_promise { "not " } else { "" };
    let mut lines = format!("{severity}: {negation}{subject}\n  {cause}");
    if !databases.is_empty() {
        let names = databases.iter().take(NAMES_MAX);
        let names: Vec<String> = names.map(|name| escape_line(name)).collect();
        lines += &format!("\n  Databases ({}): {}", databases.len(), names.join(", "));
    }
    if databases.len() > NAMES_MAX {
        lines += ", and more; --json and `wallaby database list` show all";
    }
    let remedy = if has_new_remedy { &remedy } else { "as above" };
    format!("{lines}\n  Remedy: {remedy}")
}

/// Summarizes the named databases.
fn databases(summary: &DatabasesSummary) -> String {
    let mut counts = format!("Named databases: {}", summary.total);
    for (label, count) in [
        ("creating", summary.creating),
        ("restoring", summary.restoring),
        ("moving", summary.moving),
        ("deleted", summary.deleted),
    ] {
        if count > 0 {
            counts += &format!("; {label}: {count}");
        }
    }
    let nodes = summary.nodes.iter().map(|node| {
        let name = escape_line(&node.name);
        let zone = escape_line(node.zone.as_deref().unwrap_or_default());
        let (open, leaders) = if node.reachable {
            (node.open.to_string(), node.leaders.to_string())
        } else {
            ("unreachable".to_owned(), String::new())
        };
        [name, zone, node.replicas.to_string(), open, leaders]
    });
    let nodes = table(&["NODE", "ZONE", "REPLICAS", "AWAKE", "LEADING"], nodes);
    format!("{counts}\n{nodes}")
}

/// A table of the connected mounts if there are any, and a note if the lease's holder is not one.
fn mounts(mounts: &Mounts) -> Vec<String> {
    let headers = ["MOUNT", "ADDRESS", "STATE", "BEHIND", "WRITE LOCK", "LEASE"];
    let rows = mounts.connected.iter().map(|mount| {
        let address = mount.address.map(|address| address.to_string());
        [
            escape_line(&mount.name),
            address.unwrap_or_default(),
            escape_line(&mount.state).replace('_', " "),
            lag(mount.lag_entries),
            if mount.write_lock { "held" } else { "" }.to_owned(),
            escape_line(mount.lease.as_deref().unwrap_or_default()),
        ]
    });
    let mut sections = Vec::new();
    if !mounts.connected.is_empty() {
        sections.push(table(&headers, rows));
    }
    if mounts.lease.held && mounts.lease.holder.is_none() {
        sections.push("The mount that holds the lease is not connected.".to_owned());
    }
    sections
}

fn lag(entries: u64) -> String {
    match entries {
        1 => "1 entry".to_owned(),
        entries => format!("{entries} entries"),
    }
}

fn archive(archive: &Archive, database: Option<&str>) -> String {
    let database = database.map_or("the default database".to_owned(), |name| {
        format!("database {name}")
    });
    let timeline = archive.timeline.map(|id| format!(" (timeline {id})"));
    // Not rounded, so that both ends are valid targets for `wallaby restore --at`.
    let window = match &archive.recovery_window {
        None => "unknown".to_owned(),
        Some(window) => escape_line(&format!("{} to {}", window.from, window.to)),
    };
    let age = archive.oldest_unarchived_seconds;
    let age = age.map_or_else(|| "none".to_owned(), |age| format!("{age:.1} s old"));
    let oldest = archive.oldest_verification_seconds;
    let oldest = oldest.map(|seconds| HumanDuration(Duration::from_secs(seconds)));
    let verified = match (archive.never_verified, oldest) {
        (None, _) => "unknown".to_owned(),
        (_, None) => "never".to_owned(),
        (Some(0), Some(age)) => format!("{age} ago"),
        (Some(count), Some(age)) => format!("{age} ago; databases not yet verified: {count}"),
    };
    let access = archive.access.as_deref().map(escape_line);
    let access = access.map_or_else(String::new, |access| format!("Store: {access}\n"));
    format!(
        "Archive: {}{}\n{access}Recovery window of {database}: {window}\n\
         Oldest unarchived commit: {age}\nOldest verification: {verified}",
        escape_line(&archive.url),
        timeline.unwrap_or_default(),
    )
}

/// Fetches the array of all [`Member`]s from `/nodes`, including non-voters. Also returns the named
/// database that they belong to.
pub(crate) fn fetch_members(cluster: &Cluster) -> Result<(Option<String>, Value), ClientError> {
    let (database, mut nodes) = cluster.probe_members(PROBE_TIMEOUT)?;
    match nodes.get_mut("nodes") {
        Some(members) => Ok((database, members.take())),
        None => Err(ClientError::UnexpectedResponse(cluster.node())),
    }
}

/// Formats the members as a table.
pub(crate) fn overview(members: &[Member]) -> String {
    let headers = [
        "NODE", "ROLE", "ADDRESS", "VERSION", "RTT", "BEHIND", "DATABASE",
    ];
    let leader = members.iter().find(|member| member.leader);
    let rows = members.iter().map(|member| {
        let details = &member.details;
        let round_trip = details.round_trip_seconds;
        let behind = match details.catch_up {
            None if !member.reachable => "unreachable".to_owned(),
            None => lag(details.lag_entries.unwrap_or(0)),
            Some(transfer) => format!("receiving snapshot, {}%", transfer.percent),
        };
        let database = match leader {
            _ if !member.reachable => "",
            Some(leader) => compare_databases(&leader.details, details),
            None => "unknown",
        };
        [
            escape_line(&member.id),
            escape_line(&details.role),
            escape_line(&member.api_addr),
            escape_line(&member.version),
            round_trip.map_or_else(String::new, |seconds| format!("{:.1} ms", seconds * 1e3)),
            behind,
            database.to_owned(),
        ]
    });
    table(&headers, rows)
}

/// Hashes can be compared only at the same data index, where a difference means divergence.
fn compare_databases(leader: &MemberDetails, member: &MemberDetails) -> &'static str {
    if leader.data_index.is_none() || leader.data_index != member.data_index {
        "catching up"
    } else if leader.database_hash == member.database_hash {
        "equal"
    } else {
        "DIFFERENT"
    }
}

/// Formats a string without quotes, null as the empty string, and any other value as JSON. A
/// string can quote what a tenant has chosen, so its control characters are escaped.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escape_line(text),
        other => other.to_string(),
    }
}

/// The most databases that one problem names.
const NAMES_MAX: usize = 200;
/// How long the command waits for pending checks without `--wait`. Most run within a few seconds of
/// a start or an election, and a script that alerts on the exit status should not fire for that.
const PENDING_TIMEOUT: Duration = Duration::from_secs(6);
/// How long the node waits for each member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `--wait` is silent at first.
const NOTE_DELAY: Duration = Duration::from_secs(1);
/// The longest time for which `--wait` withholds a new reason.
const NOTE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The shortest polling interval of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_without_promises_is_rejected() {
        let mut json = health_of_newer_node();
        json.as_object_mut().unwrap().remove("promises");
        let error = serde_json::from_value::<Health>(json).unwrap_err();
        assert_eq!(error.to_string(), "missing field `promises`");
    }

    #[test]
    fn unknown_verdict_is_not_healthy() {
        let health: Health = serde_json::from_value(health_of_newer_node()).unwrap();
        assert!(matches!(health.status, HealthStatus::Critical));
        assert_eq!(health.verdict, Verdict::Unknown);
    }

    /// Has a field, a status and a verdict that this release does not know.
    fn health_of_newer_node() -> Value {
        json!({
            "uptime_seconds": 1.5,
            "status": "degraded",
            "verdict": "mostly",
            "promises": { "available": "yes", "redundant": "none", "recoverable": "no" },
            "reasons": { "available": "", "redundant": "", "recoverable": "" },
            "stop": {},
            "problems": [],
            "pending": [],
            "notes": [],
            "loads": {},
            "downloads": [],
            "backup_flags": [],
        })
    }
}
