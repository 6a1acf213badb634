//! One entry of a users file, and what it grants. A user of the cluster has the same fields.
//!
//! ```json
//! [
//!   {"username": "bob", "password": "$argon2id$v=19$...", "perms": ["query", "status"]},
//!   {"username": "*", "perms": ["ready"]}
//! ]
//! ```
//!
//! | Field | Meaning |
//! |---|---|
//! | `username` | the name; `*` matches all clients, including those without credentials |
//! | `password` | an argon2id hash (`wallaby hash-password`), or plaintext as in rqlite |
//! | `perms` | names of [`Permission`], `all`, or `join-read-replica` for `join-read-only` |
//! | `databases` | names, `default` or `*`; without it the default database, or with `all` any |
//! | `tables` | [`TableRights`], to which the user is then restricted |
//! | `time_limit` | how long the statements of a request may run; defaults to that of `*` |
//! | `hold_limit` | replaces `--transaction-hold-timeout`; defaults to that of `*` |
//! | `libsql_level` | `linearizable` or `weak`, for libSQL's reads; not inherited from `*` |
//! | `libsql_foreign_keys`, `libsql_timeout`, `libsql_concurrent` | see [`SessionOptions`] |
//!
//! Any other field is an error.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use wallaby_runtime::auth::{Permission, SessionLevel, SessionOptions, UserDatabases};
use wallaby_runtime::config::unknown_field::UnknownField;
use wallaby_sql::{RightsError, TableRights};

use crate::auth::password::PasswordError;
use crate::encoding::duration;

/// Why an entry of a users file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// Basic authentication cannot carry this username.
    #[error("the username must not be empty or contain a colon")]
    InvalidUsername,
    /// The password is missing or empty.
    #[error("the user has no password; set one, or use the username \"*\" for anonymous access")]
    MissingPassword,
    /// The password starts like an Argon2 hash but is not a usable one.
    #[error("{0}; create one with `wallaby hash-password`")]
    InvalidHash(PasswordError),
    /// The limit with this name is not a duration.
    #[error("`{0}` must be a duration with a unit, such as \"5s\", or \"0s\" for no limit")]
    InvalidLimit(&'static str),
    /// `libsql_level` is not a level that a session can have.
    #[error("`libsql_level` must be \"linearizable\" or \"weak\"")]
    InvalidLevel,
    /// The field with this name is not a Boolean.
    #[error("`{0}` must be true or false")]
    InvalidBoolean(&'static str),
    /// `databases` is not a list of names.
    #[error(
        "`databases` must be an array of database names (lowercase letters, digits and dashes), \
         \"default\" or \"*\""
    )]
    InvalidDatabases,
    /// `tables` has an invalid permission.
    #[error(transparent)]
    Tables(#[from] RightsError),
    /// A restricted user has a permission that shows or changes all tables.
    #[error(
        "a user with permissions per table can have only query, execute, ready, status and ui, \
         because the others reach every table; the user * cannot be restricted"
    )]
    BeyondTables,
    /// A permission per table is to be revoked from a user who has none.
    #[error("the user may use all tables; restrict it by granting those that it needs with -p")]
    Unrestricted,
    /// No permission has this name.
    #[error("unknown permission {0:?}; see `wallaby help security-reference#permissions`")]
    UnknownPermission(String),
    /// A field is unknown.
    #[error(transparent)]
    Field(UnknownField),
    /// A field has the wrong type.
    #[error(
        "expected an object with the strings `username` and `password` and the string arrays \
         `perms` and `tables`"
    )]
    Structure,
    /// `--join-as` names a user whose password is stored only as a hash.
    #[error(
        "joining needs the plaintext password, but the entry has a hash; pass the password with \
         --join-as-password-file"
    )]
    PlaintextRequired,
}

/// What an entry permits, where, and how its sessions behave.
#[derive(Debug, Default)]
pub(crate) struct Grant {
    permissions: Permissions,
    pub(super) databases: UserDatabases,
    pub(super) sessions: SessionOptions,
}

/// The limits that an entry sets. Zero means no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Limits {
    pub(super) time: Option<Duration>,
    pub(super) hold: Option<Duration>,
}

/// A set of permissions, one bit each.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Permissions(u32);

/// One entry as it appears in the file.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    #[serde(default)]
    pub(crate) username: String,
    #[serde(default)]
    pub(crate) password: Option<String>,
    #[serde(default)]
    perms: Option<Vec<String>>,
    #[serde(default)]
    databases: Option<Box<Value>>,
    #[serde(default)]
    tables: Option<Vec<String>>,
    #[serde(default)]
    time_limit: Option<Box<Value>>,
    #[serde(default)]
    hold_limit: Option<Box<Value>>,
    #[serde(default)]
    libsql_level: Option<Box<Value>>,
    #[serde(default)]
    libsql_foreign_keys: Option<Box<Value>>,
    #[serde(default)]
    libsql_timeout: Option<Box<Value>>,
    #[serde(default)]
    libsql_concurrent: Option<Box<Value>>,
}

impl Entry {
    /// Parses an entry that does not come from a file.
    pub(crate) fn of_value(value: &Value) -> Result<Self, EntryError> {
        let value = Some(value)
            .filter(|it| it.is_object())
            .ok_or(EntryError::Structure)?;
        // Only the errors of a parser name an unknown field in the form that is recognized.
        serde_json::from_str(&value.to_string()).map_err(|error| {
            UnknownField::of(&error).map_or(EntryError::Structure, EntryError::Field)
        })
    }

    /// Checks all but the password, more strictly than for a file that rqlite may have used.
    pub(crate) fn validate(&self) -> Result<(), EntryError> {
        let is_forbidden = |it: char| it == ':' || it.is_control();
        if self.username.is_empty() || self.username.contains(is_forbidden) {
            return Err(EntryError::InvalidUsername);
        }
        if let Some(name) = self.unknown_permissions().next() {
            return Err(EntryError::UnknownPermission(name.clone()));
        }
        self.limits()?;
        self.tables(&self.grant()?).map(drop)
    }

    /// As in rqlite, an unknown name grants nothing.
    pub(crate) fn grant(&self) -> Result<Grant, EntryError> {
        let known = self
            .perms
            .iter()
            .flatten()
            .filter_map(|name| Permissions::named(name));
        Grant::new(Permissions(known.fold(0, |all, more| all | more.0)), self)
    }

    pub(super) fn unknown_permissions(&self) -> impl Iterator<Item = &String> {
        self.perms
            .iter()
            .flatten()
            .filter(|name| Permissions::named(name).is_none())
    }

    pub(super) fn limits(&self) -> Result<Limits, EntryError> {
        Ok(Limits {
            time: parse_limit("time_limit", self.time_limit.as_deref())?,
            hold: parse_limit("hold_limit", self.hold_limit.as_deref())?,
        })
    }

    /// The permissions per table, which no other permission in `grant` may get around.
    pub(super) fn tables(&self, grant: &Grant) -> Result<Option<TableRights>, EntryError> {
        use Permission::{Execute, Query, Ready, Status, Ui};
        let Some(texts) = self.tables.clone() else {
            return Ok(None);
        };
        let others = grant
            .permissions
            .without(Permissions::of(&[Execute, Query, Ready, Status, Ui]));
        if self.username == WILDCARD_USER || !others.is_empty() {
            return Err(EntryError::BeyondTables);
        }
        Ok(Some(texts.try_into()?))
    }
}

impl Grant {
    /// The permissions that concern only one database. A limited user has no others.
    const LIMITED: [Permission; 11] = [
        Permission::Backup,
        Permission::Changes,
        Permission::ChangesAdmin,
        Permission::Execute,
        Permission::Load,
        Permission::Mount,
        Permission::Optimize,
        Permission::Query,
        Permission::Ready,
        Permission::Statements,
        Permission::Ui,
    ];

    fn new(mut permissions: Permissions, entry: &Entry) -> Result<Self, EntryError> {
        let names = entry.databases.as_deref();
        let level = entry.libsql_level.as_deref();
        let level = level.map_or(Ok(SessionLevel::default()), SessionLevel::deserialize);
        let boolean = |name, value: Option<&Value>| {
            let parsed = value.map(bool::deserialize).transpose();
            parsed.map_err(|_| EntryError::InvalidBoolean(name))
        };
        let foreign_keys = boolean("libsql_foreign_keys", entry.libsql_foreign_keys.as_deref())?;
        let concurrent = boolean("libsql_concurrent", entry.libsql_concurrent.as_deref())?;
        let timeout = parse_limit("libsql_timeout", entry.libsql_timeout.as_deref())?;
        let names = names.map(BTreeSet::<String>::deserialize).transpose();
        let is_valid = |name: &String| {
            [ALL_DATABASES, UserDatabases::DEFAULT_NAME].contains(&name.as_str())
                || name.parse::<wallaby_host::DatabaseName>().is_ok()
        };
        let databases = match names.map_err(|_| EntryError::InvalidDatabases)? {
            None if permissions.0 == Permissions::ALL.0 => UserDatabases::All,
            None => UserDatabases::Default,
            Some(names) if !names.iter().all(is_valid) => return Err(EntryError::InvalidDatabases),
            Some(names) if names.contains(ALL_DATABASES) => UserDatabases::All,
            Some(names) => {
                permissions.0 &= Permissions::of(&Self::LIMITED).0;
                UserDatabases::Only(Arc::new(names))
            }
        };
        Ok(Self {
            permissions,
            databases,
            sessions: SessionOptions {
                level: level.map_err(|_| EntryError::InvalidLevel)?,
                foreign_keys,
                is_concurrent: concurrent.unwrap_or(false),
                timeout: timeout.map(|timeout| {
                    if timeout.is_zero() {
                        Duration::MAX
                    } else {
                        timeout
                    }
                }),
            },
        })
    }

    /// The grant as nodes compare it. A node of 0.6.0 must get the same result during a rolling
    /// upgrade, so this omits the permissions that it does not derive from `all` or `join`.
    pub(super) fn compared(&self) -> Self {
        let has = |wanted: Permissions| wanted.without(self.permissions).is_empty();
        let implied: &[Permission] = if has(Permissions::ALL) {
            &[]
        } else if has(Permissions::of(&[Permission::Join])) {
            &[Permission::Promote]
        } else if has(Permissions::of(&Self::LIMITED)) {
            &[Permission::Optimize]
        } else {
            &[]
        };
        Self {
            permissions: self.permissions.without(Permissions::of(implied)),
            databases: self.databases.clone(),
            sessions: self.sessions,
        }
    }

    /// A permission that this grants on some database where `permits` denies it.
    pub(crate) fn first_beyond(
        &self,
        permits: impl Fn(&str, Permission) -> bool,
    ) -> Option<Permission> {
        let databases = match &self.databases {
            UserDatabases::Default => vec![UserDatabases::DEFAULT_NAME],
            // No list has this name.
            UserDatabases::All => vec![ALL_DATABASES],
            UserDatabases::Only(names) => names.iter().map(String::as_str).collect(),
        };
        let all = Permission::ALL
            .into_iter()
            .map(|(permission, _)| permission);
        let mut granted =
            all.filter(|it| Permissions::of(&[*it]).without(self.permissions).is_empty());
        granted.find(|it| databases.iter().any(|database| !permits(database, *it)))
    }

    /// The permissions on the database with this name.
    pub(super) fn on(&self, name: &str) -> Permissions {
        if self.databases.contains(name) {
            self.permissions
        } else {
            // The console's files belong to no database.
            Permissions(self.permissions.0 & Permissions::of(&[Permission::Ui]).0)
        }
    }
}

impl Permissions {
    const ALL: Self = Self(u32::MAX);

    fn named(name: &str) -> Option<Self> {
        let known = Permission::ALL.iter().find(|(_, known)| *known == name);
        match (known, name) {
            // Whoever can join as a voter can make one.
            (_, "join") => Some(Self::of(&[Permission::Join, Permission::Promote])),
            // rqlite's nodes use it among themselves.
            (_, "cdc-hwm-update") => Some(Self(0)),
            (Some(&(permission, _)), _) => Some(Self::of(&[permission])),
            (None, "all") => Some(Self::ALL),
            (None, "join-read-replica") => Some(Self::of(&[Permission::JoinReadOnly])),
            (None, _) => None,
        }
    }

    pub(super) fn of(permissions: &[Permission]) -> Self {
        let bits = permissions.iter().map(|&permission| 1 << permission as u32);
        Self(bits.fold(0, |all, bit| all | bit))
    }

    pub(super) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }
}

fn parse_limit(name: &'static str, value: Option<&Value>) -> Result<Option<Duration>, EntryError> {
    let parse = |value: &Value| {
        let text = value.as_str().filter(|text| !text.starts_with('-'));
        text.and_then(duration::parse)
            .ok_or(EntryError::InvalidLimit(name))
    };
    value.map(parse).transpose()
}

/// The username whose permissions apply to every client.
pub(crate) const WILDCARD_USER: &str = "*";
pub(super) const ALL_DATABASES: &str = "*";
