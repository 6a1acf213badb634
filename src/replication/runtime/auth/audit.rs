//! The audit log: who changed the schema, administered the cluster, or failed to log in.
//!
//! Each kind of event has a budget of lines per minute for each user or anonymous address, so a
//! flood hides nothing of another kind or another user. Events beyond a budget are counted, and
//! reported with the range of their Raft indexes. The named databases share a second set of
//! budgets, so tenants hide nothing that concerns the cluster or its default database.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::auth::address_group;

/// The `tracing` target of every line.
pub const AUDIT_TARGET: &str = "audit";

/// The kinds of event, which have separate budgets.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum AuditKind {
    /// A wrong password, an unknown username, or a token that is not valid.
    FailedLogin,
    /// An administrative request without the permission for it.
    Denied,
    /// An administrative request for the endpoint with this path.
    Request(&'static str),
    /// A committed load.
    Load,
    /// A schema change that cannot destroy data.
    Definition,
    /// A DROP or an ALTER.
    Destruction,
    /// A schema change that has failed, or a pragma that it needs and that was lost.
    FailedMigration,
}

/// Something that a client did.
#[derive(Clone, Copy, Debug)]
pub struct AuditEvent<'a> {
    /// The kind of event.
    pub kind: AuditKind,
    /// What the client did. It must not contain secrets, and is truncated.
    pub action: &'a str,
    /// How it ended.
    pub outcome: &'a str,
    /// The index of the commit. `None` stands for the index that this node has applied, or for 0
    /// in a named database.
    pub raft_index: Option<u64>,
}

/// The audit log of one node.
pub struct AuditLog {
    applied_index: Box<dyn Fn() -> u64 + Send + Sync>,
    state: Mutex<State>,
}

struct State {
    window_start: Instant,
    /// By kind, and by whether the line has the field `database`.
    budgets: BTreeMap<(AuditKind, bool), BTreeMap<Source, Budget>>,
}

#[derive(Eq, Ord, PartialEq, PartialOrd)]
enum Source {
    User(String),
    Address(IpAddr),
    /// All sources beyond the first [`SOURCES_MAX`].
    Others,
}

#[derive(Default)]
struct Budget {
    lines: u32,
    suppressed: Option<Suppressed>,
}

/// Events that have exceeded their budget and are not reported yet.
struct Suppressed {
    count: u64,
    first_index: u64,
    last: Line,
}

struct Line {
    database: Option<String>,
    user: String,
    client: String,
    action: String,
    raft_index: u64,
}

impl AuditLog {
    pub(crate) fn new(applied_index: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            applied_index: Box::new(applied_index),
            state: Mutex::new(State {
                window_start: Instant::now(),
                budgets: BTreeMap::new(),
            }),
        }
    }

    /// Logs an event. For a failed login, `user` is the name that was tried.
    pub fn record(
        &self,
        database: Option<String>,
        user: Option<&str>,
        address: Option<IpAddr>,
        event: AuditEvent<'_>,
    ) {
        let source = match (user, address) {
            (Some(user), _) if event.kind != AuditKind::FailedLogin => Source::User(user.into()),
            (_, Some(address)) => Source::Address(address_group(address)),
            (_, None) => Source::Others,
        };
        let client = address.map(|address| address.to_canonical().to_string());
        let raft_index = event.raft_index.or(database.as_ref().map(|_| 0));
        let line = Line {
            database,
            user: truncate(user.unwrap_or_default(), USER_CHARS_MAX),
            client: client.unwrap_or_default(),
            action: truncate(event.action, ACTION_CHARS_MAX),
            raft_index: raft_index.unwrap_or_else(&self.applied_index),
        };
        let Some(line) = self.state.lock().admit(event.kind, source, line) else {
            return;
        };
        if event.kind == AuditKind::FailedMigration {
            return tracing::warn!(target: AUDIT_TARGET, user = line.user, client = line.client,
                action = line.action, outcome = event.outcome, database = line.database,
                "{}", event.kind.name());
        }
        tracing::info!(target: AUDIT_TARGET, user = line.user, client = line.client,
            raft_index = line.raft_index, action = line.action, outcome = event.outcome,
            database = line.database, "{}", event.kind.name());
    }

    /// Reports the events that have exceeded their budgets since the last call, and renews the
    /// budgets when that is due.
    pub fn flush(&self) {
        let mut state = self.state.lock();
        let mut reports = Vec::new();
        for ((kind, _), budgets) in &mut state.budgets {
            let suppressed = budgets
                .values_mut()
                .filter_map(|budget| budget.suppressed.take());
            reports.extend(suppressed.map(|suppressed| (*kind, suppressed)));
        }
        if state.window_start.elapsed() >= WINDOW {
            state.window_start = Instant::now();
            state.budgets.clear();
        }
        drop(state);
        for (kind, suppressed) in reports {
            let last = suppressed.last;
            tracing::warn!(target: AUDIT_TARGET, kind = kind.name(), count = suppressed.count,
                first_raft_index = suppressed.first_index, user = last.user, client = last.client,
                raft_index = last.raft_index, action = last.action, database = last.database,
                "events were suppressed; this is the last one");
        }
    }
}

impl fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuditLog").finish_non_exhaustive()
    }
}

impl State {
    /// Returns the line if it is within its budget, and otherwise counts it.
    fn admit(&mut self, kind: AuditKind, source: Source, line: Line) -> Option<Line> {
        let budgets = self
            .budgets
            .entry((kind, line.database.is_some()))
            .or_default();
        let has_place = budgets.len() < SOURCES_MAX || budgets.contains_key(&source);
        let source = if has_place { source } else { Source::Others };
        let budget = budgets.entry(source).or_default();
        if budget.lines < kind.lines_max() {
            budget.lines += 1;
            return Some(line);
        }
        let earlier = budget.suppressed.take();
        let (count, first_index) = earlier.map_or((0, line.raft_index), |earlier| {
            (earlier.count, earlier.first_index)
        });
        budget.suppressed = Some(Suppressed {
            count: count + 1,
            first_index,
            last: line,
        });
        None
    }
}

impl AuditKind {
    const fn name(self) -> &'static str {
        match self {
            Self::FailedLogin => "failed login",
            Self::Denied => "denied request",
            Self::Request(_) => "administrative request",
            Self::Load => "load",
            Self::FailedMigration => "migration problem",
            Self::Definition | Self::Destruction => "schema change",
        }
    }

    /// The budget of one source for each [`WINDOW`].
    const fn lines_max(self) -> u32 {
        match self {
            Self::FailedLogin | Self::Denied | Self::FailedMigration => 20,
            Self::Request(_) | Self::Load => 100,
            Self::Definition | Self::Destruction => 1000,
        }
    }
}

fn truncate(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).collect()
}

const WINDOW: Duration = Duration::from_secs(60);
const SOURCES_MAX: usize = 16;
const USER_CHARS_MAX: usize = 64;
const ACTION_CHARS_MAX: usize = 300;
