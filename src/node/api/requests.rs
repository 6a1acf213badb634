//! What clients ask of a node, and how it answers.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::caller::Credentials;
use super::write_key::WriteKey;
use sql::{Reply, Request};

/// The guarantee a read asks for.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Level {
    /// Answered by the node that received it, once it has applied what the leader had committed
    /// when a quorum confirmed it (ReadIndex).
    Linearizable,
    /// Answered from the local database, whatever its age.
    None,
    /// Like linearizable, with an entry written to the log first, as rqlite does.
    Strong,
    /// Answered by the leader after a look at its own state.
    #[default]
    Weak,
}

/// A write, or a mix of reads and writes, with its delivery options.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    /// The statements.
    pub request: Request,
    /// How long the client is willing to wait.
    pub timeout: Duration,
    /// On whose behalf; asked again by the authority of the node that executes it.
    pub caller: Option<Credentials>,
    /// By which it is known if it was sent before: then it is answered as it was then.
    pub key: Option<WriteKey>,
}

impl WriteRequest {
    /// A write on nobody's behalf, and without a key.
    #[must_use]
    pub fn new(request: Request, timeout: Duration) -> Self {
        Self {
            request,
            timeout,
            caller: None,
            key: None,
        }
    }
}

/// A read with its delivery options.
#[derive(Clone, Debug)]
pub struct ReadRequest {
    /// The statements; `Shape::Query` (or `Shape::Unified` when all are reads).
    pub request: Request,
    /// The guarantee asked for.
    pub level: Level,
    /// How long the client is willing to wait; then the statements are ended.
    pub timeout: Duration,
    /// How long it may take to find a leader that is confirmed, if less than that.
    pub confirm_timeout: Option<Duration>,
    /// The log index that the data must have reached at least, as from the answer to an earlier
    /// write; 0: any. Waited for on the node that serves the read; a write has no use for it.
    pub index_min: u64,
    /// On whose behalf; asked again by the authority of the node that executes it.
    pub caller: Option<Credentials>,
    /// How old the data may be; only for [`Level::None`], and not on the leader.
    pub freshness: Option<Freshness>,
    /// As for a [`WriteRequest`], if it turns out to be one.
    pub key: Option<WriteKey>,
}

/// How old the data of a read without guarantee may be at most.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Freshness {
    /// The leader was heard within this time.
    pub max: Duration,
    /// Besides, all that was committed at a moment within this time is applied here.
    pub strict: bool,
}

impl ReadRequest {
    /// A read on nobody's behalf.
    #[must_use]
    pub fn new(request: Request, level: Level, timeout: Duration) -> Self {
        Self {
            request,
            level,
            timeout,
            confirm_timeout: None,
            index_min: 0,
            caller: None,
            freshness: None,
            key: None,
        }
    }
}

/// What came of a request that was served.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Served {
    /// The results.
    pub reply: Reply,
    /// The log index of the entry that carried it; `None` if nothing was written to the log.
    pub raft_index: Option<u64>,
    /// The node that executed it: its HTTP address if this one, the leader's Raft address if
    /// forwarded.
    pub served_by: String,
}

/// What came of one of several writes, without its results.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct WriteBrief {
    /// Whether it was refused as a whole, so that none of its statements was run.
    pub refused: bool,
    /// How many statements failed.
    pub failed: u64,
    /// Why it was refused, or the error of the first statement that failed.
    pub error: Option<String>,
}

/// Why a request was not served. For writes the three outcomes are kept apart: everything but
/// `Unknown` is certainly not committed and may be sent again.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
pub enum Refusal {
    /// The write was not appended to the log, for the reason given; it may be sent again.
    #[error("not committed: {0}; it is safe to send the request again")]
    NotCommitted(String),
    /// The authority of the node that was to serve it does not permit it; the text says what.
    #[error("remote {0} not authorized")]
    NotPermitted(String),
    /// The node cannot do it now, for want of room; nothing was done.
    #[error("{0}")]
    Busy(String),
    /// It failed or cannot be done, and nothing was changed; the text says what can be done.
    #[error("{0}")]
    Failed(String),
    /// The statement needs a page of this node's files that is damaged; the text says which, and
    /// what to do. Nothing was done.
    #[error("{0}")]
    Damaged(String),
    /// What was sent cannot be taken, such as data that is no database, or a damaged one; nothing
    /// was changed.
    #[error("{0}")]
    Unfit(String),
    /// The write is done, at this log index, since it was sent before with the same key.
    #[error(
        "this write was committed when it was sent before, at log index {0}, and the answer to it \
         was too long to be kept"
    )]
    AnswerLost(u64),
    /// Another write was sent with this key before; nothing was done.
    #[error("this Idempotency-Key was used for another request; give each write a key of its own")]
    KeyReused,
    /// The data is more than is taken; nothing was changed.
    #[error("{0}")]
    TooLarge(String),
    /// No leader is known; nothing was done.
    #[error("leader not found")]
    LeaderNotFound,
    /// The database does not exist yet: the cluster has no leader that created it.
    #[error("not ready: {0}")]
    NotReady(String),
    /// The queue of writes is full.
    #[error("too many writes are waiting ({0}); send the request again later")]
    Overloaded(String),
    /// The node stopped serving, and says why.
    #[error("this node has stopped serving: {0}")]
    OutOfService(String),
    /// The read could not be confirmed in time; or a write with a key, which may be sent again.
    #[error("timed out: {0}")]
    TimedOut(String),
    /// The write may or may not have been committed; the server does not know and does not retry.
    #[error("outcome unknown: {0}; the write may or may not have been committed")]
    Unknown(String),
}

/// A request that this node does not lead: `None` means "route it again, nothing was done".
pub(crate) type NotLed = Option<Refusal>;

/// What a load takes from its data, and what it may overwrite.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct LoadOptions {
    /// If not empty, only these tables are loaded.
    pub tables: Vec<String>,
    /// Whether the database, or the selected tables, are replaced. By default a SQLite file and
    /// selected tables replace what exists, and SQL text is added to it.
    pub replace: Option<bool>,
}
