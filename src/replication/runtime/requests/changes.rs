//! The requests, events and errors of the change feed.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use wallaby_sql::Change;
use wallaby_wal::{ClusterId, CommitTime, DatabaseHash};

use crate::auth::Credentials;
use crate::requests::RequestError;

/// The configuration of change data capture on one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChangeOptions {
    /// Whether this node delivers changes to a webhook when it is the leader. It then enables
    /// capture, and retains its log for the receiver.
    pub has_webhook: bool,
    /// What is retained for consumers while capture is enabled.
    pub retention: Retention,
    /// The maximum size of the log that is retained by time, for the webhook's receiver, or for an
    /// open feed. `None`: 1 GiB plus twice the size of the database.
    pub backlog_bytes_max: Option<u64>,
}

/// The part of the log that is retained for consumers which are not connected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Retention {
    /// The commits up to this age, within [`ChangeOptions::backlog_bytes_max`].
    Time(Duration),
    /// This many bytes of the latest entries, whatever their age.
    Bytes(u64),
}

impl Default for Retention {
    fn default() -> Self {
        Self::Time(Duration::from_secs(24 * 60 * 60))
    }
}

/// The size of a part of the log. Its bytes take disk space, and its entries take memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogSize {
    /// The encoded size of the entries.
    pub bytes: u64,
    /// The number of entries.
    pub entries: u64,
}

impl LogSize {
    /// Whether either measure is greater than that of `limit`.
    #[must_use]
    pub const fn exceeds(self, limit: Self) -> bool {
        self.bytes > limit.bytes || self.entries > limit.entries
    }

    /// Half of both measures.
    #[must_use]
    pub const fn half(self) -> Self {
        Self {
            bytes: self.bytes / 2,
            entries: self.entries / 2,
        }
    }
}

impl fmt::Display for LogSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB or {} entries", self.bytes >> 20, self.entries)
    }
}

/// A point between two events of the feed. It has the same meaning on every node.
///
/// The text form is a Raft index, or `INDEX.EVENTS.CHECK`: all commits up to `INDEX` are consumed,
/// and so are the first `EVENTS` events of the next commit. `CHECK` is 16 hexadecimal digits. It
/// hashes the cluster id and the database at `INDEX`, and so identifies the timeline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FeedPosition {
    /// The log index of a commit.
    pub index: u64,
    /// The number of further events that have been consumed.
    pub events: u64,
    /// Ties the position to one cluster and one state of its database.
    pub check: Option<u64>,
}

impl FeedPosition {
    /// The position after all commits up to and including `index`, on any timeline.
    #[must_use]
    pub const fn after_index(index: u64) -> Self {
        Self {
            index,
            events: 0,
            check: None,
        }
    }

    /// The position at which the database has this hash.
    pub fn at(cluster: ClusterId, index: u64, hash: DatabaseHash) -> Self {
        let identity = [cluster.0.to_le_bytes(), hash.0.to_le_bytes()];
        let check = xxhash_rust::xxh3::xxh3_64(identity.as_flattened());
        Self {
            index,
            events: 0,
            check: Some(check),
        }
    }

    /// The Raft index up to which all commits are consumed.
    #[must_use]
    pub const fn index(self) -> u64 {
        self.index
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.check {
            Some(check) => write!(f, "{}.{}.{check:016x}", self.index, self.events),
            None => write!(f, "{}", self.index),
        }
    }
}

/// A text is not a [`FeedPosition`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected start, now, a Raft index, or the position of an event or a backup")]
pub struct InvalidPosition;

impl FromStr for FeedPosition {
    type Err = InvalidPosition;

    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        let number =
            |digits, radix| u64::from_str_radix(digits, radix).map_err(|_| InvalidPosition);
        match text.split('.').collect::<Vec<_>>()[..] {
            [index] => number(index, 10).map(Self::after_index),
            [index, events, check] if check.len() == 16 => Ok(Self {
                index: number(index, 10)?,
                events: number(events, 10)?,
                check: Some(number(check, 16)?),
            }),
            _ => Err(InvalidPosition),
        }
    }
}

/// Where a feed starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FeedStart {
    /// At the oldest change that is retained.
    Earliest,
    /// After every write that was acknowledged before the request.
    Now,
    /// At this position.
    After(FeedPosition),
}

impl FromStr for FeedStart {
    type Err = InvalidPosition;

    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        match text {
            "start" => Ok(Self::Earliest),
            "now" => Ok(Self::Now),
            _ => text.parse().map(Self::After),
        }
    }
}

/// The reader of a feed.
#[derive(Clone, Debug)]
pub enum Consumer {
    /// A client, which needs the `changes` permission for as long as its feed is open.
    Client(Option<Credentials>),
    /// This node's webhook.
    Webhook,
}

/// The parameters of a feed.
#[derive(Clone, Debug)]
pub struct FeedRequest {
    /// The first event is the one after this point.
    pub start: FeedStart,
    /// The tables to report, ignoring ASCII case. Empty for all tables.
    pub tables: Vec<String>,
    /// Whether the feed continues beyond the writes that were acknowledged before the request.
    pub follows: bool,
    /// The reader.
    pub consumer: Consumer,
    /// How long to wait for catching up with the leader at the start.
    pub timeout: Duration,
}

/// A change with its place in the history.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangeEvent {
    /// What changed.
    pub change: Change,
    /// The Raft index of the commit.
    pub index: u64,
    /// The commit time in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The number of the client's transaction within the commit, from 1. Group commit puts several
    /// transactions into one commit.
    pub transaction: u32,
    /// The number of the event within its transaction, from 1, including events of other tables.
    pub order: u64,
    /// Whether the feed has no further event of this transaction.
    pub ends_transaction: bool,
    /// Whether the feed has no further event of this commit.
    pub ends_commit: bool,
    /// The position that resumes the feed after this event.
    pub position: FeedPosition,
}

/// Why a feed cannot start or continue.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FeedError {
    /// Capture is disabled.
    #[error("change data capture is disabled; turn it on with `wallaby changes enable`")]
    Disabled,
    /// The position can never be served.
    #[error(
        "{0}; take a new backup and continue from its position, or use from=start or from=now if \
         the consumer can do without the missing changes"
    )]
    Gone(#[from] Gone),
    /// The request may succeed later, or on another node.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Why the changes after a position are unavailable.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Gone {
    /// The log has been purged.
    #[error(
        "the changes after index {index} are no longer retained (--cdc-retention){}",
        unreachable.as_ref().map(|name| format!(", unless by {name}, which does not respond"))
            .unwrap_or_default()
    )]
    Purged {
        /// The index of the position.
        index: u64,
        /// The name of a member that could not be asked.
        unreachable: Option<String>,
    },
    /// A commit has no changes, because capture was disabled.
    #[error("change data capture was disabled when index {index} was committed")]
    NotCaptured {
        /// The index of that commit.
        index: u64,
    },
    /// The position is not part of this cluster's history.
    #[error(
        "the position belongs to another timeline: to another cluster, or to this one before it \
         was restored or recovered"
    )]
    OtherTimeline,
}

/// The state of change data capture on one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChangeStatus {
    /// The index of the entry that enabled capture, or `None` if it is disabled.
    pub enabled_index: Option<u64>,
    /// This node's log starts after this index.
    pub retained_index: u64,
    /// When the oldest change in this node's log was committed. `None` if it has none.
    pub oldest_time: Option<CommitTime>,
    /// What this node retains for consumers.
    pub retention: Retention,
    /// The bound on a retention by time, on the webhook's backlog and on the lag of an open feed.
    pub backlog_max: LogSize,
    /// The index of the last commit that this node has applied.
    pub commit_index: u64,
    /// The replicated index up to which the webhook's receiver has all changes, if there is one.
    pub acknowledged_index: Option<u64>,
    /// The size of the log after `acknowledged_index`. Zero on a node without a webhook.
    pub backlog: LogSize,
    /// The number of feeds that clients have open on this node.
    pub consumers: usize,
    /// The size of the log that the slowest of them has not read.
    pub consumer_lag: LogSize,
}
