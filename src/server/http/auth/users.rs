//! The users file (`--auth`), which lists users and their permissions in rqlite's format.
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
//! | `time_limit` | how long the statements of a request may run; defaults to that of `*` |
//! | `hold_limit` | replaces `--transaction-hold-timeout`; defaults to that of `*` |
//! | `libsql_level` | `linearizable` or `weak`, for libSQL's reads; not inherited from `*` |
//! | `libsql_foreign_keys`, `libsql_timeout`, `libsql_concurrent` | see [`SessionOptions`] |
//!
//! Any other field is an error. If two entries have the same name, the later one wins.
//!
//! Passwords are compared by their HMAC under a random per-process key, so the comparison takes
//! constant time and no plaintext is retained. Once a password has matched its argon2id hash, its
//! HMAC is cached for as long as the file has that hash. Only the first request pays for the hash,
//! and from then on a wrong password needs none either.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ring::digest::{SHA256, digest};
use ring::hmac;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, error::Category};

use wallaby_runtime::auth::{
    CredentialStore, Credentials, PasswordCheck, PasswordProbe, Permission, REJECTED, SessionLevel,
    SessionOptions, UserDatabases,
};
use wallaby_runtime::config::unknown_field::UnknownField;
use wallaby_transport::FileWatcher;

use crate::auth::password::{Hash, PasswordError};
use crate::encoding::duration;

/// Why a users file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// An entry is invalid.
    #[error("users file {file}, entry {entry} (user {username:?}): {reason}")]
    Entry {
        /// The path of the users file.
        file: PathBuf,
        /// The position of the entry, starting at 1.
        entry: usize,
        /// The username in the entry.
        username: String,
        /// Why the entry is invalid.
        reason: EntryError,
    },
    /// The file cannot be read.
    #[error("users file {file} cannot be read: {source}")]
    Io {
        /// The path of the users file.
        file: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file is not JSON in the format described in the module documentation.
    #[error("users file {file} is invalid at line {line}, column {column}: {reason}")]
    Json {
        /// The path of the users file.
        file: PathBuf,
        /// The line of the error, starting at 1.
        line: usize,
        /// The column of the error, starting at 1.
        column: usize,
        /// The kind of error.
        reason: FormatError,
    },
    /// The key for comparing passwords could not be generated.
    #[error("cannot generate a random key for comparing passwords")]
    Random,
    /// The file has too many entries.
    #[error("users file {file} has more than {USERS_MAX} users")]
    TooManyUsers {
        /// The path of the users file.
        file: PathBuf,
    },
}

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
    /// `--join-as` names a user whose password is stored only as a hash.
    #[error(
        "joining needs the plaintext password, but the entry has a hash; pass the password with \
         --join-as-password-file"
    )]
    PlaintextRequired,
}

/// Why a users file cannot be parsed. Never quotes a value, which may be a password.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The JSON is incomplete.
    #[error("unexpected end of file")]
    Truncated,
    /// The file is not JSON.
    #[error("invalid JSON")]
    Syntax,
    /// The file is JSON with the wrong structure.
    #[error(
        "expected an array of objects with the strings `username` and `password` and the string \
         array `perms`"
    )]
    Structure,
    /// An entry has an unknown field.
    #[error(transparent)]
    Field(UnknownField),
}

/// The credential store of a node, backed by a users file that is reloaded when it changes.
pub struct Users {
    path: PathBuf,
    key: hmac::Key,
    table: RwLock<Arc<Table>>,
    watched: Mutex<FileWatcher>,
}

/// One version of the file.
struct Table {
    users: BTreeMap<String, User>,
    /// A digest of everything but the passwords.
    digest: OnceLock<String>,
    anonymous: Grant,
    /// The limits of the clients that have none of their own.
    limits: Limits,
    /// The estimated time of the most expensive hash in the file.
    hash_time_max: Duration,
    /// The number of plaintext passwords.
    plain: usize,
}

struct User {
    secret: Secret,
    grant: Grant,
    limits: Limits,
}

/// What an entry permits, where, and how its sessions behave.
#[derive(Debug, Default)]
struct Grant {
    permissions: Permissions,
    databases: UserDatabases,
    sessions: SessionOptions,
}

/// The limits that an entry sets. Zero means no limit.
#[derive(Clone, Copy, Debug, Default)]
struct Limits {
    time: Option<Duration>,
    hold: Option<Duration>,
}

enum Secret {
    Plain(Known),
    Hashed { hash: Hash, verified: Arc<Verified> },
}

/// What is known about the password behind a hash.
#[derive(Default)]
struct Verified {
    /// Set by the first successful verification.
    right: OnceLock<Known>,
    /// The fingerprint of the last password that another node has tried, and whether it fits.
    probed: Mutex<Option<([u8; 2], bool)>>,
}

/// What is kept of a password that is known to be right.
struct Known {
    tag: hmac::Tag,
    /// Lets nodes compare passwords. It is far too short to confirm a guess.
    fingerprint: [u8; 2],
}

impl Known {
    fn new(key: &hmac::Key, password: &str) -> Self {
        let digest = digest(&SHA256, password.as_bytes());
        Self {
            tag: hmac::sign(key, password.as_bytes()),
            fingerprint: [digest.as_ref()[0], digest.as_ref()[1]],
        }
    }
}

/// A set of permissions, one bit each.
#[derive(Clone, Copy, Debug, Default)]
struct Permissions(u32);

/// One entry as it appears in the file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: Option<String>,
    #[serde(default)]
    perms: Option<Vec<String>>,
    #[serde(default)]
    databases: Option<Box<Value>>,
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

impl Users {
    /// Reads a users file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, too large or malformed, or has an invalid entry. The error
    /// names the file and the line or entry.
    pub fn open(path: &Path) -> Result<Arc<Self>, UsersError> {
        let random = ring::rand::SystemRandom::new();
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &random);
        let key = key.map_err(|_| UsersError::Random)?;
        let watched = FileWatcher::new([path]);
        let table = Table::new(path, &read(path)?, &key)?;
        if table.plain > 0 {
            tracing::warn!(file = %path.display(), users = table.plain,
                "the users file contains plaintext passwords; set them with \
                 `wallaby user password`");
        }
        // Only a warning: some container secret mounts cannot restrict the file mode.
        let metadata = std::fs::metadata(path);
        if metadata.is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0) {
            let file = path.display();
            tracing::warn!(%file, "the users file is accessible to others; set its mode to 0600");
        }
        Ok(Arc::new(Self {
            path: path.to_owned(),
            key,
            table: RwLock::new(Arc::new(table)),
            watched: Mutex::new(watched),
        }))
    }

    /// Reloads the file if it has changed. If the new file is invalid, logs the error and keeps the
    /// current users. Returns whether the file is valid, or `None` if it has not changed.
    pub(crate) fn refresh(&self) -> Option<bool> {
        let mut watched = self.watched.lock();
        if !watched.have_changed() {
            return None;
        }
        let entries = read(&self.path);
        let table = entries.and_then(|entries| Table::new(&self.path, &entries, &self.key));
        match table {
            Ok(mut table) => {
                table.keep_verified(&self.table());
                tracing::info!(users = table.users.len(), "reloaded the users file");
                let mut current = self.table.write();
                *current = Arc::new(table);
                Some(true)
            }
            Err(error) => {
                tracing::error!(%error, "cannot reload the users file; keeping the current users");
                Some(false)
            }
        }
    }

    fn table(&self) -> Arc<Table> {
        let table = self.table.read();
        Arc::clone(&table)
    }
}

impl CredentialStore for Users {
    fn permits(&self, caller: Option<&Credentials>, permissions: &[Permission]) -> bool {
        self.permits_on(UserDatabases::DEFAULT_NAME, caller, permissions)
    }

    fn databases(&self, username: Option<&str>) -> UserDatabases {
        let table = self.table.read();
        let user = username.and_then(|username| table.users.get(username));
        let grant = user.map_or(&table.anonymous, |user| &user.grant);
        grant.databases.clone()
    }

    fn permits_on(&self, name: &str, caller: Option<&Credentials>, needed: &[Permission]) -> bool {
        let table = self.table.read();
        let required = Permissions::of(needed).without(table.anonymous.on(name));
        let is_granted = |caller: &Credentials| {
            table.users.get(&caller.username).is_some_and(|user| {
                required.without(user.grant.on(name)).is_empty()
                    && user.check(&self.key, &caller.password) == PasswordCheck::Correct
            })
        };
        required.is_empty() || caller.is_some_and(is_granted)
    }

    fn check(&self, caller: &Credentials) -> PasswordCheck {
        match self.table.read().users.get(&caller.username) {
            Some(user) => user.check(&self.key, &caller.password),
            None => PasswordCheck::Wrong,
        }
    }

    fn verify(&self, caller: &Credentials) -> bool {
        let table = self.table();
        if let Some(user) = table.users.get(&caller.username)
            && let Secret::Hashed { hash, verified } = &user.secret
            && verified.right.get().is_none()
            && hash.verifies(&caller.password)
        {
            // Fails harmlessly if a concurrent request has cached the same password.
            let _ = verified.right.set(Known::new(&self.key, &caller.password));
        }
        self.check(caller) == PasswordCheck::Correct
    }

    fn probe(&self, caller: &Credentials, masked: Option<String>) -> Option<PasswordProbe> {
        let fits = |masked: &str| Hash::parse(masked).ok()??.fits(&caller.password);
        let fits = masked.as_deref().and_then(fits);
        Some(PasswordProbe {
            username: caller.username.clone(),
            fingerprint: Known::new(&self.key, &caller.password).fingerprint,
            verdict: masked.zip(fits),
        })
    }

    fn probe_bytes(&self, masked: &str) -> Option<u64> {
        Some(Hash::parse(masked).ok()??.bytes)
    }

    fn cross_check(&self, probe: &PasswordProbe) -> Option<String> {
        let table = self.table();
        let Secret::Hashed { hash, verified } = &table.users.get(&probe.username)?.secret else {
            return None;
        };
        let (masked, mut probed) = (hash.masked()?, verified.probed.lock());
        let is_settled = probed.is_some_and(|(tried, fits)| fits || tried == probe.fingerprint);
        match &probe.verdict {
            _ if is_settled || verified.right.get().is_some() => {}
            // A reload may have replaced the hash that the verdict is about.
            Some((tried, fits)) if *tried == masked => *probed = Some((probe.fingerprint, *fits)),
            _ => return Some(masked),
        }
        None
    }

    /// Salted hashes cannot be compared, so a hashed password counts from a login on any voter.
    fn fingerprints(&self) -> Vec<(String, String)> {
        let table = self.table();
        let passwords = table.users.iter().filter_map(|(name, user)| {
            let (fingerprint, fits) = match &user.secret {
                Secret::Plain(known) => (known.fingerprint, true),
                Secret::Hashed { verified, .. } => match verified.right.get() {
                    Some(known) => (known.fingerprint, true),
                    None => (*verified.probed.lock())?,
                },
            };
            let prefix = if fits { "" } else { REJECTED };
            let setting = format!("-auth (the password of {name})");
            Some((setting, format!("{prefix}{fingerprint:?}")))
        });
        let digest = table.digest.get_or_init(|| table.digest_grants());
        let grants = (
            "-auth (users, permissions or limits)".to_owned(),
            digest.clone(),
        );
        passwords
            .take(COMPARED_PASSWORDS_MAX)
            .chain([grants])
            .collect()
    }

    fn hash_time_max(&self) -> Duration {
        self.table.read().hash_time_max
    }

    fn time_limit(&self, username: Option<&str>) -> Option<Duration> {
        let table = self.table.read();
        let own = username.and_then(|username| table.users.get(username)?.limits.time);
        own.or(table.limits.time).filter(|limit| !limit.is_zero())
    }

    fn session_options(&self, username: Option<&str>) -> SessionOptions {
        let table = self.table.read();
        let grant = match username {
            Some(username) => table.users.get(username).map(|user| &user.grant),
            None => Some(&table.anonymous),
        };
        grant.map(|grant| grant.sessions).unwrap_or_default()
    }

    fn hold_limit(&self, username: Option<&str>) -> Option<Duration> {
        let table = self.table.read();
        let own = username.and_then(|username| table.users.get(username)?.limits.hold);
        let limit = own.or(table.limits.hold)?;
        Some(if limit.is_zero() {
            Duration::MAX
        } else {
            limit
        })
    }
}

/// Omits all secrets.
impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Users")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl User {
    /// Compares `password` with the plaintext or cached password. Never computes a hash.
    fn check(&self, key: &hmac::Key, password: &str) -> PasswordCheck {
        let known = match &self.secret {
            Secret::Plain(known) => known,
            Secret::Hashed { hash, verified } => match verified.right.get() {
                Some(known) => known,
                None => return PasswordCheck::NeedsHash { bytes: hash.bytes },
            },
        };
        match hmac::verify(key, password.as_bytes(), known.tag.as_ref()) {
            Ok(()) => PasswordCheck::Correct,
            Err(_) => PasswordCheck::Wrong,
        }
    }
}

impl Table {
    fn digest_grants(&self) -> String {
        let users = self.users.iter();
        let users = users.map(|(name, user)| (name.as_str(), &user.grant, user.limits));
        let all = Vec::from_iter(users.chain([(WILDCARD_USER, &self.anonymous, self.limits)]));
        format!("{:?}", digest(&SHA256, format!("{all:?}").as_bytes()))
    }

    /// Shares the cached passwords of the users whose hash is the same in `previous`.
    fn keep_verified(&mut self, previous: &Self) {
        for (username, user) in &mut self.users {
            if let Secret::Hashed { hash, verified } = &mut user.secret
                && let Some(Secret::Hashed {
                    hash: previous_hash,
                    verified: cached,
                }) = previous.users.get(username).map(|user| &user.secret)
                && hash == previous_hash
            {
                *verified = Arc::clone(cached);
            }
        }
    }

    fn new(file: &Path, entries: &[Entry], key: &hmac::Key) -> Result<Self, UsersError> {
        let mut table = Self {
            users: BTreeMap::new(),
            digest: OnceLock::new(),
            anonymous: Grant::default(),
            limits: Limits::default(),
            hash_time_max: Duration::ZERO,
            plain: 0,
        };
        for (position, entry) in (1..).zip(entries) {
            let failed = |reason| UsersError::Entry {
                file: file.to_owned(),
                entry: position,
                username: entry.username.clone(),
                reason,
            };
            let permissions = permissions(file, position, entry);
            let grant = Grant::new(permissions, entry).map_err(failed)?;
            let limits = Limits {
                time: parse_limit("time_limit", entry.time_limit.as_deref()).map_err(failed)?,
                hold: parse_limit("hold_limit", entry.hold_limit.as_deref()).map_err(failed)?,
            };
            if entry.username == WILDCARD_USER {
                table.limits = limits;
                table.anonymous = grant;
                continue;
            }
            if entry.username.is_empty() || entry.username.contains(':') {
                return Err(failed(EntryError::InvalidUsername));
            }
            let password = entry.password.as_deref().unwrap_or_default();
            if password.is_empty() {
                return Err(failed(EntryError::MissingPassword));
            }
            let hash = Hash::parse(password);
            let hash = hash.map_err(|error| failed(EntryError::InvalidHash(error)))?;
            let secret = if let Some(hash) = hash {
                table.hash_time_max = table.hash_time_max.max(hash.time);
                let verified = Arc::default();
                Secret::Hashed { hash, verified }
            } else {
                table.plain += 1;
                Secret::Plain(Known::new(key, password))
            };
            let user = User {
                secret,
                grant,
                limits,
            };
            if table.users.insert(entry.username.clone(), user).is_some() {
                let username = &entry.username;
                tracing::warn!(file = %file.display(), entry = position, username,
                    "duplicate user in the users file; using the later entry");
            }
        }
        Ok(table)
    }
}

impl Grant {
    /// The permissions that concern only one database. A limited user has no others.
    const LIMITED: [Permission; 10] = [
        Permission::Backup,
        Permission::Changes,
        Permission::ChangesAdmin,
        Permission::Execute,
        Permission::Load,
        Permission::Mount,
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

    /// The permissions on the database with this name.
    fn on(&self, name: &str) -> Permissions {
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

    fn of(permissions: &[Permission]) -> Self {
        let bits = permissions.iter().map(|&permission| 1 << permission as u32);
        Self(bits.fold(0, |all, bit| all | bit))
    }

    fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// Returns the plaintext password of a user for `--join-as`, or `None` if there is no such user.
///
/// # Errors
/// Fails if the file is unreadable, too large or malformed, or stores only a hash of the password.
pub fn password_of(path: &Path, username: &str) -> Result<Option<String>, UsersError> {
    let entries = read(path)?;
    let found = (1..).zip(&entries).filter(|(_, e)| e.username == username);
    let Some((position, entry)) = found.last() else {
        return Ok(None);
    };
    let password = entry.password.clone().unwrap_or_default();
    if !matches!(Hash::parse(&password), Ok(None)) {
        return Err(UsersError::Entry {
            file: path.to_owned(),
            entry: position,
            username: username.to_owned(),
            reason: EntryError::PlaintextRequired,
        });
    }
    Ok(Some(password))
}

/// The permissions that an entry grants. As in rqlite, an unknown name grants nothing. It is logged
/// because it is probably a typo.
fn permissions(file: &Path, position: usize, entry: &Entry) -> Permissions {
    let mut granted = Permissions::default();
    for name in entry.perms.iter().flatten() {
        let known = Permission::ALL.iter().find(|(_, known)| known == name);
        granted.0 |= match (known, name.as_str()) {
            (Some(&(permission, _)), _) => Permissions::of(&[permission]).0,
            (None, "all") => Permissions::ALL.0,
            (None, "join-read-replica") => Permissions::of(&[Permission::JoinReadOnly]).0,
            (None, _) => {
                tracing::warn!(file = %file.display(), entry = position, permission = name,
                    "ignoring an unknown permission in the users file");
                0
            }
        };
    }
    granted
}

fn parse_limit(name: &'static str, value: Option<&Value>) -> Result<Option<Duration>, EntryError> {
    let parse = |value: &Value| {
        let text = value.as_str().filter(|text| !text.starts_with('-'));
        text.and_then(duration::parse)
            .ok_or(EntryError::InvalidLimit(name))
    };
    value.map(parse).transpose()
}

/// Reads and parses the file, enforcing the limits on its size and number of users.
fn read(path: &Path) -> Result<Vec<Entry>, UsersError> {
    let failed = |source| UsersError::Io {
        file: path.to_owned(),
        source,
    };
    let file = std::fs::File::open(path).map_err(failed)?;
    let text = wallaby_text::read_limited(file, FILE_BYTES_MAX).map_err(failed)?;
    // Parse as maps first, because serde would also accept an array for an entry.
    let parsed = serde_json::from_str::<Vec<HashMap<String, IgnoredAny>>>(&text)
        .and_then(|_| serde_json::from_str(&text));
    let entries: Vec<Entry> = parsed.map_err(|error: serde_json::Error| UsersError::Json {
        file: path.to_owned(),
        line: error.line(),
        column: error.column(),
        reason: match error.classify() {
            Category::Eof => FormatError::Truncated,
            Category::Syntax | Category::Io => FormatError::Syntax,
            Category::Data => {
                UnknownField::of(&error).map_or(FormatError::Structure, FormatError::Field)
            }
        },
    })?;
    if entries.len() > USERS_MAX {
        return Err(UsersError::TooManyUsers {
            file: path.to_owned(),
        });
    }
    Ok(entries)
}

/// The username whose permissions apply to every client.
const WILDCARD_USER: &str = "*";
const ALL_DATABASES: &str = "*";
/// Bounds what each assessment of the health sends between the nodes.
const COMPARED_PASSWORDS_MAX: usize = 500;
const FILE_BYTES_MAX: u64 = 4 << 20;
const USERS_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// A hash of "secret" with minimal cost parameters.
    fn cheap_hash() -> String {
        use argon2::PasswordHasher;
        let params = argon2::Params::new(8, 1, 1, None).unwrap();
        let hasher = argon2::Argon2::new(Default::default(), Default::default(), params);
        let hash = hasher.hash_password_with_salt(b"secret", b"saltsalt");
        hash.unwrap().to_string()
    }

    /// Opens a temporary users file with this content.
    fn users(name: &str, text: &str) -> Arc<Users> {
        let name = format!("wallaby-users-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::write(&path, text).unwrap();
        let users = Users::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        users
    }

    #[test]
    fn verified_password_is_cached() {
        let hash = cheap_hash();
        let text = format!(r#"[{{"username":"ann","password":"{hash}","perms":["query"]}}]"#);
        let users = users("remembered", &text);
        let caller = |password: &str| Credentials {
            username: "ann".to_owned(),
            password: password.to_owned(),
        };
        let needs_hash = PasswordCheck::NeedsHash { bytes: 8 << 10 };
        assert!(!users.verify(&caller("Secret")));
        assert_eq!(users.check(&caller("secret")), needs_hash);
        assert!(!users.permits(Some(&caller("secret")), &[Permission::Query]));
        assert!(users.verify(&caller("secret")));
        assert!(users.permits(Some(&caller("secret")), &[Permission::Query]));
        assert_eq!(users.check(&caller("Secret")), PasswordCheck::Wrong);
        assert_eq!(users.check(&caller(&hash)), PasswordCheck::Wrong);
        let execute = [Permission::Query, Permission::Execute];
        assert!(!users.permits(Some(&caller("secret")), &execute));
    }
}
