//! What any node can be asked and only the leader can do: how it is handed to whoever leads, and
//! what that one answers. There is no other way to ask a leader for a client.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::wire::LogIdMirror;
use crate::api::caller::{Credentials, Permission};
use crate::api::write_key::WriteKey;
use crate::api::{Level, LoadOptions, NotLed, Refusal, Served, WriteBrief};
use sql::Request;

/// Work for the leader. The authority that counts is the leader's, so the caller goes with it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct LeaderCall {
    pub(crate) work: Work,
    timeout_ms: u64,
    pub(crate) caller: Option<Credentials>,
}

/// What came of a [`LeaderCall`]; `Err(None)`: the peer does not lead (any more) and did nothing.
pub(crate) type LeaderAnswer = Result<Done, NotLed>;

/// What the leader is to do.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Work {
    /// Run statements.
    Run {
        call: Call,
        request: Request,
        key: Option<WriteKey>,
    },
    /// Run these one after the other, each by itself.
    ExecuteAll(Vec<(Request, Option<WriteKey>)>),
    /// Load so many bytes, which follow on the stream; of a SQLite file only these tables, if there
    /// are any.
    Load {
        bytes: u64,
        tables: Vec<String>,
        key: Option<WriteKey>,
    },
    /// Say what has to be applied before this may be served.
    ReadIndex(Purpose),
    /// Remove the member of this name; `force`: also if too few of the others answer.
    Remove { name: String, force: bool },
    /// Hand the leadership over: to the member of this name, or to whoever is best for it.
    StepDown { to: Option<String>, wait: bool },
    /// Give the replica of this name a vote.
    Promote { name: String },
    /// A load with options that `Load` cannot express. An older leader cannot decode it, and so
    /// never ignores them.
    LoadWith {
        bytes: u64,
        options: LoadOptions,
        key: Option<WriteKey>,
    },
}

/// How statements are run.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Call {
    Execute,
    Query(ReadTerms),
    Request(ReadTerms),
}

/// What the leader is to guarantee for a read.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct ReadTerms {
    pub(crate) level: Level,
    /// The index that the read has to see at least; 0: any.
    pub(crate) index_min: u64,
}

/// What a node is going to serve by itself.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub(crate) enum Purpose {
    Backup,
    Query,
    /// A mix of reads and writes that turned out to have no writes.
    Request,
    /// Nothing: whether it has caught up is all that is asked.
    Readiness,
}

/// What the leader has done.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Done {
    /// The change of the cluster that was asked for.
    Change,
    /// Confirmed that it leads: this much covers everything acknowledged before it was asked.
    Index(LogIdMirror),
    Served(Served),
    Written(Vec<Result<WriteBrief, Refusal>>),
}

impl LeaderCall {
    pub(crate) fn new(work: Work, timeout: Duration, caller: Option<Credentials>) -> Self {
        Self {
            work,
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            caller,
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }
}

impl Work {
    /// What a caller needs for it, and the word for it in rqlite's refusals.
    pub(crate) fn permissions(&self) -> (&'static [Permission], &'static str) {
        use Permission::{Backup, Execute, Join, LeaderOps, Load, Query, Remove};
        match self {
            Self::Run { call, .. } => match call {
                Call::Execute => (&[Execute], "Execute"),
                Call::Query(_) => (&[Query], "query"),
                Call::Request(_) => (&[Query, Execute], "Request"),
            },
            Self::ExecuteAll(_) => (&[Execute], "Execute"),
            Self::Load { .. } | Self::LoadWith { .. } => (&[Load], "load"),
            Self::ReadIndex(purpose) => match purpose {
                Purpose::Backup => (&[Backup], "backup"),
                Purpose::Query => (&[Query], "query"),
                Purpose::Request => (&[Query, Execute], "Request"),
                Purpose::Readiness => (&[], "readyz"),
            },
            Self::Remove { .. } => (&[Remove], "remove node"),
            Self::StepDown { .. } => (&[LeaderOps], "stepdown"),
            Self::Promote { .. } => (&[Join], "promote"),
        }
    }

    /// Whether it does no harm to have it done twice.
    pub(crate) fn is_repeatable(&self) -> bool {
        match self {
            Self::Run { call, .. } => matches!(call, Call::Query(_)),
            Self::ReadIndex(_) | Self::Remove { .. } | Self::Promote { .. } => true,
            Self::ExecuteAll(_)
            | Self::Load { .. }
            | Self::LoadWith { .. }
            | Self::StepDown { .. } => false,
        }
    }
}

impl Done {
    /// The results of statements.
    pub(crate) fn served(self) -> Result<Served, NotLed> {
        match self {
            Self::Served(served) => Ok(served),
            other => Err(Some(other.unexpected())),
        }
    }

    /// What to tell of an answer that belongs to another question.
    pub(crate) fn unexpected(&self) -> Refusal {
        Refusal::Unknown(format!("the leader answered {self:?}"))
    }
}
