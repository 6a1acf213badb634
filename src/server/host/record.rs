//! What the catalog stores about a database.
//!
//! A record is stored as the JSON that its type derives, so its field names are a disk format.
//!
//! ```text
//!  create, fork                   published              delete           retention ends
//! -------------> has a `source` ------------> serving <----------> deleted -------------> purged
//!                       ^------------------------'       undelete
//!                           restore, recover
//! ```

use std::borrow::Borrow;
use std::fmt;
use std::ops::Not;
use std::str::FromStr;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::error::DatabaseError;
use wallaby_mutants::Bug;
use wallaby_transport::GroupId;

/// The name of a database other than the default one. It is safe in paths, URLs and host names.
#[derive(Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String")]
pub struct DatabaseName(String);

impl DatabaseName {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for DatabaseName {
    type Error = DatabaseError;

    fn try_from(name: String) -> Result<Self, DatabaseError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) && name != "default" {
            return Ok(Self(name));
        }
        Err(DatabaseError::InvalidName(name.chars().take(80).collect()))
    }
}

impl FromStr for DatabaseName {
    type Err = DatabaseError;

    fn from_str(name: &str) -> Result<Self, DatabaseError> {
        name.to_owned().try_into()
    }
}

impl Borrow<str> for DatabaseName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for DatabaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a database for its whole life, also across a restore. It is never used again.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct DatabaseId(Uuid);

impl DatabaseId {
    /// The catalog itself.
    pub const CATALOG: Self = Self(Uuid::nil());

    pub(crate) fn generate(name: &DatabaseName) -> Self {
        if wallaby_mutants::is(Bug::DatabaseUuidReused) {
            return Self(Uuid::from_u128(xxh3_128(name.0.as_bytes())));
        }
        Self(Uuid::new_v4())
    }

    /// A number that all nodes agree on, and that differs for each database and `subject`.
    pub(crate) fn hash_with(self, subject: &str) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(subject.as_bytes(), xxh3_64(self.0.as_bytes()))
    }
}

impl From<u128> for DatabaseId {
    fn from(number: u128) -> Self {
        Self(Uuid::from_u128(number))
    }
}

impl From<DatabaseId> for u128 {
    fn from(uuid: DatabaseId) -> Self {
        uuid.0.as_u128()
    }
}

impl FromStr for DatabaseId {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, uuid::Error> {
        text.parse().map(Self)
    }
}

impl fmt::Display for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A Raft group, and the database whose data it holds.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct GroupKey {
    pub(crate) uuid: DatabaseId,
    pub(crate) id: GroupId,
}

impl GroupKey {
    pub(crate) fn generate(uuid: DatabaseId) -> Self {
        let id = GroupId(Uuid::new_v4().as_u128());
        Self { uuid, id }
    }
}

/// Where a new group gets its data.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Source {
    Empty,
    /// Another database, or with `None` the default one. Without a time, its current state.
    Fork {
        parent: Option<DatabaseId>,
        at: Option<SystemTime>,
    },
    /// The newest archived state of the same database.
    Archive,
    /// The catalog was recovered from a state in which the group was being bootstrapped. The group
    /// may have been published and written to since, so only an operator may replace it.
    Undecided,
    /// This node's replica of an earlier group of the same database.
    Survivor {
        group: GroupId,
        node: String,
    },
}

/// The permission for a node to remove its replica of a group. A node never removes an intact
/// replica without a tombstone.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Tombstone {
    pub(crate) group: GroupId,
    pub(crate) node: String,
    /// Whether the group is a failed attempt at bootstrapping, which no client has reached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_abandoned: bool,
}

/// A named database.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct DatabaseRecord {
    /// The permanent ID.
    pub uuid: DatabaseId,
    /// The name, which a deleted database may share with others.
    pub name: DatabaseName,
    /// The size beyond which the database does not grow.
    pub size_limit_bytes: Option<u64>,
    /// Whether the database can be neither deleted nor purged.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub delete_protection: bool,
    /// Whether clients can only read.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub block_writes: bool,
    /// Tokens of an earlier generation are invalid.
    pub token_generation: u64,
    /// When the database was created.
    pub created_at: SystemTime,
    /// When the database was deleted.
    pub deleted_at: Option<SystemTime>,
    /// The named database that this one is a fork of.
    pub parent: Option<DatabaseName>,
    /// The names of the nodes that have a replica, in order.
    pub nodes: Vec<String>,
    /// The Raft group, once there is one.
    pub group: Option<GroupId>,
    /// A replica has the group's initial data once it has applied this index.
    pub(crate) seed_index: u64,
    /// Where the next group gets its data. It is set only while the database waits for that group.
    pub(crate) source: Option<Source>,
    /// Whether a client waits for the new group, which is then bootstrapped before others.
    pub(crate) is_wanted: bool,
    /// The replicas of the group that is being bootstrapped. They are removed unless it is
    /// published.
    pub(crate) attempt: Vec<Tombstone>,
    /// The nodes that the current move or bootstrap leads to. The list is otherwise empty.
    pub(crate) target: Vec<String>,
    /// The nodes outside `nodes` that the current move, or an interrupted one, may have added.
    pub(crate) joining: Vec<String>,
    pub(crate) tombstones: Vec<Tombstone>,
    pub(crate) awaits_upload: bool,
    /// Whether the data is being destroyed, after which the record is removed.
    pub(crate) is_purged: bool,
    /// Why the reconciler's last steps have failed.
    pub(crate) failure: Option<String>,
    /// Why the archive of a purged database has not been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) purge_failure: Option<String>,
    /// The version of the catalog that last changed the record.
    #[serde(skip)]
    pub(crate) version: i64,
}

/// The stage of a database's life.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DatabaseState {
    /// The first replicas of the database are being created.
    Creating,
    /// The database is being restored from the archive, or recovered from a surviving replica.
    Restoring,
    /// The database accepts only the upload of its initial data.
    AwaitingUpload,
    /// The database serves requests, and wakes for them if it sleeps.
    Ready,
    /// The database serves requests while a replica is added, removed or replaced.
    Moving,
    /// The database is deleted, but can still be brought back.
    Deleted,
}

impl DatabaseState {
    /// The name in the HTTP API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Restoring => "restoring",
            Self::AwaitingUpload => "awaiting_upload",
            Self::Ready => "ready",
            Self::Moving => "moving",
            Self::Deleted => "deleted",
        }
    }
}

impl DatabaseRecord {
    pub(crate) fn new(uuid: DatabaseId, name: DatabaseName, source: Source) -> Self {
        Self {
            uuid,
            name,
            size_limit_bytes: None,
            delete_protection: false,
            block_writes: false,
            token_generation: 0,
            created_at: SystemTime::now(),
            deleted_at: None,
            parent: None,
            nodes: Vec::new(),
            group: None,
            seed_index: 0,
            is_wanted: source != Source::Archive,
            source: Some(source),
            attempt: Vec::new(),
            target: Vec::new(),
            joining: Vec::new(),
            tombstones: Vec::new(),
            awaits_upload: false,
            is_purged: false,
            purge_failure: None,
            failure: None,
            version: 0,
        }
    }

    /// The stage of the database's life.
    #[must_use]
    pub fn state(&self) -> DatabaseState {
        match self.source {
            _ if self.deleted_at.is_some() => DatabaseState::Deleted,
            Some(Source::Empty | Source::Fork { .. }) => DatabaseState::Creating,
            Some(Source::Archive | Source::Undecided | Source::Survivor { .. }) => {
                DatabaseState::Restoring
            }
            None if self.awaits_upload => DatabaseState::AwaitingUpload,
            None if self.target.is_empty() => DatabaseState::Ready,
            None => DatabaseState::Moving,
        }
    }

    /// The name in health reports. A deleted database may share its name with a live one.
    pub(crate) fn label(&self) -> String {
        format!(
            "{}{}",
            self.name,
            self.deleted_at.map_or("", |_| " (deleted)")
        )
    }

    /// The database's current group, or `None` while the database waits for a new one.
    pub(crate) fn key(&self) -> Option<GroupKey> {
        let id = self.group.filter(|_| self.source.is_none())?;
        Some(GroupKey {
            uuid: self.uuid,
            id,
        })
    }

    /// Whether clients may use this group.
    pub(crate) fn is_served_by(&self, key: GroupKey) -> bool {
        self.key() == Some(key) && self.deleted_at.is_none()
    }

    /// Every node that may be a member of the group.
    pub(crate) fn holders(&self) -> impl Iterator<Item = &String> {
        self.nodes.iter().chain(&self.joining)
    }

    /// Whether the record lists a replica of `group` on `node`. Only a listed replica eventually
    /// gets a tombstone.
    pub(crate) fn lists_replica(&self, group: GroupId, node: &str) -> bool {
        let mut attempt = self.attempt.iter();
        attempt.any(|replica| replica.group == group && replica.node == node)
            || (self.group == Some(group) && self.holders().any(|holder| holder == node))
    }

    /// Whether the current move changes no node, and at most replaces their replicas.
    pub(crate) fn is_repair(&self) -> bool {
        self.target == self.nodes && self.joining.is_empty()
    }

    /// The nodes that will have a replica when the current move or bootstrap has ended.
    pub(crate) fn planned(&self) -> &[String] {
        if self.target.is_empty() {
            &self.nodes
        } else {
            &self.target
        }
    }

    /// Makes `nodes` the holders of the group, and lets the others remove their replicas.
    pub(crate) fn retain_only(&mut self, nodes: Vec<String>) {
        let left = self
            .holders()
            .filter(|holder| !nodes.contains(holder))
            .cloned();
        let tombstones = left.filter_map(|node| {
            Some(Tombstone {
                group: self.group?,
                node,
                is_abandoned: false,
            })
        });
        let tombstones: Vec<Tombstone> = tombstones.collect();
        self.tombstones.extend(tombstones);
        self.nodes = nodes;
        self.target = Vec::new();
        self.joining = Vec::new();
    }

    /// Has the replicas of the last attempt at bootstrapping the group removed.
    pub(crate) fn abandon_attempt(&mut self) {
        for mut tombstone in self.attempt.drain(..) {
            tombstone.is_abandoned = true;
            self.tombstones.push(tombstone);
        }
    }

    /// Invalidates all tokens by raising their generation. The generation follows the clock, so
    /// that a catalog which is restored to an older state does not use a generation twice.
    pub(crate) fn revoke_tokens(&mut self) {
        let now_ms = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis();
        self.token_generation = u64::try_from(now_ms)
            .unwrap_or(0)
            .max(self.token_generation + 1);
    }

    /// Withdraws the plans that would destroy data if this record is out of date.
    pub(crate) fn distrust(&mut self) {
        if !self.attempt.is_empty() || self.state() == DatabaseState::Creating {
            self.group = self.attempt.first().map(|replica| replica.group);
            self.nodes = self.attempt.drain(..).map(|replica| replica.node).collect();
            self.await_operator();
        }
        self.tombstones
            .retain(|tombstone| Some(tombstone.group) != self.group);
    }

    /// Leaves the database without a group until an operator recovers it.
    pub(crate) fn await_operator(&mut self) {
        self.source = Some(Source::Undecided);
        self.failure = Some("the catalog was recovered; run `wallaby recover`".into());
    }

    /// Deletes the database for good.
    pub(crate) fn purge(&mut self) {
        self.retain_only(Vec::new());
        self.abandon_attempt();
        self.deleted_at.get_or_insert_with(SystemTime::now);
        self.group = None;
        self.source = None;
        self.is_purged = true;
    }
}
