//! The users that a node accepts: those of its file (`--auth`), and then those of the cluster.
//!
//! The file has rqlite's format, and works without a quorum. If two of its entries have the same
//! name, the later one wins. The users of the cluster come from the catalog, and count only while
//! this node would know of a change to them.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ring::digest::{SHA256, digest};
use ring::hmac;
use serde::de::IgnoredAny;
use serde_json::{error::Category, json};
use tokio::time::Instant;

use wallaby_api::users::User as ListedUser;
use wallaby_runtime::auth::{
    CredentialStore, Credentials, PasswordCheck, PasswordProbe, Permission, REJECTED,
    SessionOptions, UserDatabases,
};
use wallaby_runtime::config::unknown_field::UnknownField;
use wallaby_sql::Restriction;
use wallaby_transport::FileWatcher;

pub use crate::auth::entry::EntryError;
use crate::auth::entry::{Entry, Grant, Limits, Permissions, WILDCARD_USER};
use crate::auth::password::Hash;
use crate::auth::secret::{Known, Secret};
use crate::auth::user::{StoredUser, User};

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
    /// `None` while the cluster has no catalog.
    cluster: RwLock<Option<ClusterUsers>>,
}

#[derive(Default)]
struct ClusterUsers {
    /// `None` until the catalog has been read.
    users: Option<BTreeMap<String, Arc<User>>>,
    trusted_until: Option<Instant>,
    hash_time_max: Duration,
}

impl ClusterUsers {
    fn is_trusted(&self) -> bool {
        self.trusted_until.is_some_and(|end| Instant::now() < end)
    }
}

/// One version of the file.
struct Table {
    users: BTreeMap<String, Arc<User>>,
    listed: Vec<ListedUser>,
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
        let table = Table::new(path, &read(path)?, &key, &BTreeMap::new())?;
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
            cluster: RwLock::default(),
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
        let earlier = &self.table().users;
        match entries.and_then(|entries| Table::new(&self.path, &entries, &self.key, earlier)) {
            Ok(table) => {
                let users = table.users.len();
                *self.table.write() = Arc::new(table);
                tracing::info!(users, "reloaded the users file");
                Some(true)
            }
            Err(error) => {
                tracing::error!(%error, "cannot reload the users file; keeping the current users");
                Some(false)
            }
        }
    }

    /// The users of the file, without their passwords.
    pub(crate) fn describe_file(&self) -> Vec<ListedUser> {
        self.table().listed.clone()
    }

    /// The names that both the file and the cluster have.
    pub(crate) fn duplicates(&self) -> Vec<String> {
        let (table, cluster) = (self.table(), self.cluster.read());
        let names = cluster
            .iter()
            .flat_map(|it| &it.users)
            .flat_map(BTreeMap::keys);
        names
            .filter(|name| table.users.contains_key(*name))
            .cloned()
            .collect()
    }

    fn table(&self) -> Arc<Table> {
        let table = self.table.read();
        Arc::clone(&table)
    }

    fn user(&self, name: &str) -> Option<Arc<User>> {
        let own = self.table.read().users.get(name).cloned();
        own.or_else(|| {
            let cluster = self.cluster.read();
            let cluster = cluster.as_ref().filter(|cluster| cluster.is_trusted())?;
            cluster.users.as_ref()?.get(name).cloned()
        })
    }

    fn parse_cluster_user(&self, record: &str) -> Result<(String, User), EntryError> {
        let stored: StoredUser = serde_json::from_str(record).map_err(|_| EntryError::Structure)?;
        let entry = Entry::of_value(&stored.entry)?;
        let user = User::new(&entry, stored.previous.as_ref(), &self.key)?;
        Ok((entry.username, user))
    }
}

impl CredentialStore for Users {
    fn permits(&self, caller: Option<&Credentials>, permissions: &[Permission]) -> bool {
        self.permits_on(UserDatabases::DEFAULT_NAME, caller, permissions)
    }

    fn databases(&self, username: Option<&str>) -> UserDatabases {
        match username.and_then(|username| self.user(username)) {
            Some(user) => user.grant.databases.clone(),
            None => self.table.read().anonymous.databases.clone(),
        }
    }

    fn permits_on(&self, name: &str, caller: Option<&Credentials>, needed: &[Permission]) -> bool {
        let required = Permissions::of(needed).without(self.table.read().anonymous.on(name));
        let is_granted = |caller: &Credentials| {
            self.user(&caller.username).is_some_and(|user| {
                required.without(user.grant.on(name)).is_empty()
                    && user.check(&self.key, &caller.password) == PasswordCheck::Correct
            })
        };
        required.is_empty() || caller.is_some_and(is_granted)
    }

    fn restriction(&self, database: &str, username: Option<&str>) -> Option<Restriction> {
        let anonymous = self.table.read().anonymous.on(database);
        let mut lacking = Permissions::of(&[Permission::Query]).without(anonymous);
        let tables = match username.map(|username| self.user(username)) {
            Some(Some(user)) => {
                lacking = lacking.without(user.grant.on(database));
                user.tables.clone()
            }
            // The user has been removed since its login.
            Some(None) => Some(Arc::default()),
            None => None,
        };
        let may_read = lacking.is_empty();
        (tables.is_some() || !may_read).then_some(Restriction { tables, may_read })
    }

    fn is_local(&self, username: &str) -> bool {
        self.table.read().users.contains_key(username)
    }

    fn set_cluster_users(&self, records: &[String]) {
        let earlier = self.cluster.read().as_ref().and_then(|it| it.users.clone());
        let mut users = BTreeMap::new();
        for record in records {
            match self.parse_cluster_user(record) {
                Ok((name, mut user)) => {
                    if let Some(earlier) = earlier.as_ref().and_then(|it| it.get(&name)) {
                        user.keep_verified(earlier);
                    }
                    users.insert(name, Arc::new(user));
                }
                Err(error) => tracing::error!(%error, "rejecting a user of the cluster"),
            }
        }
        let hash_time_max = users.values().map(|user| user.hash_time()).max();
        let mut cluster = self.cluster.write();
        let cluster = cluster.get_or_insert_default();
        cluster.hash_time_max = hash_time_max.unwrap_or_default();
        cluster.users = Some(users);
    }

    fn trust_cluster_users(&self, until: Option<Instant>) {
        let mut cluster = self.cluster.write();
        let cluster = cluster.get_or_insert_default();
        cluster.trusted_until = cluster.trusted_until.max(until);
    }

    fn is_undecided(&self, username: &str) -> bool {
        let may_have_users = |it: &ClusterUsers| it.users.as_ref().is_none_or(|it| !it.is_empty());
        !self.is_local(username)
            && (self.cluster.read().as_ref())
                .is_some_and(|it| may_have_users(it) && !it.is_trusted())
    }

    fn check(&self, caller: &Credentials) -> PasswordCheck {
        let user = self.user(&caller.username);
        user.map_or(PasswordCheck::Wrong, |user| {
            user.check(&self.key, &caller.password)
        })
    }

    fn verify(&self, caller: &Credentials) -> bool {
        let user = self.user(&caller.username);
        user.is_some_and(|user| user.verify(&self.key, &caller.password))
            && self.check(caller) == PasswordCheck::Correct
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
        let of_cluster = self.cluster.read().as_ref().map(|it| it.hash_time_max);
        self.table
            .read()
            .hash_time_max
            .max(of_cluster.unwrap_or_default())
    }

    fn time_limit(&self, username: Option<&str>) -> Option<Duration> {
        let own = username.and_then(|username| self.user(username)?.limits.time);
        own.or(self.table.read().limits.time)
            .filter(|limit| !limit.is_zero())
    }

    fn session_options(&self, username: Option<&str>) -> SessionOptions {
        match username {
            Some(name) => self
                .user(name)
                .map(|it| it.grant.sessions)
                .unwrap_or_default(),
            None => self.table.read().anonymous.sessions,
        }
    }

    fn hold_limit(&self, username: Option<&str>) -> Option<Duration> {
        let own = username.and_then(|username| self.user(username)?.limits.hold);
        let limit = own.or(self.table.read().limits.hold)?;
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

impl Table {
    fn digest_grants(&self) -> String {
        let users = self.users.iter();
        let users = users.map(|(name, user)| (name.as_str(), user.grant.compared(), user.limits));
        let anonymous = (WILDCARD_USER, self.anonymous.compared(), self.limits);
        let all = Vec::from_iter(users.chain([anonymous]));
        // Nodes of different releases compare this, so `tables` adds nothing where it is absent.
        let mut text = format!("{all:?}");
        for (name, user) in &self.users {
            text.extend(user.tables.iter().map(|tables| format!("{name}{tables:?}")));
        }
        format!("{:?}", digest(&SHA256, text.as_bytes()))
    }

    /// The users keep the cached passwords of their `earlier` versions.
    fn new(
        file: &Path,
        entries: &[Entry],
        key: &hmac::Key,
        earlier: &BTreeMap<String, Arc<User>>,
    ) -> Result<Self, UsersError> {
        let mut table = Self {
            users: BTreeMap::new(),
            listed: Vec::new(),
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
            for name in entry.unknown_permissions() {
                tracing::warn!(file = %file.display(), entry = position, permission = name,
                    "ignoring an unknown permission in the users file");
            }
            table.listed.push(ListedUser::of_entry(&json!(entry), true));
            if entry.username == WILDCARD_USER {
                table.anonymous = entry.grant().map_err(failed)?;
                table.limits = entry.limits().map_err(failed)?;
                entry.tables(&table.anonymous).map_err(failed)?;
                continue;
            }
            let mut user = User::new(entry, None, key).map_err(failed)?;
            if let Some(earlier) = earlier.get(&entry.username) {
                user.keep_verified(earlier);
            }
            table.hash_time_max = table.hash_time_max.max(user.hash_time());
            table.plain += usize::from(matches!(user.secret, Secret::Plain(_)));
            if table
                .users
                .insert(entry.username.clone(), Arc::new(user))
                .is_some()
            {
                let username = &entry.username;
                tracing::warn!(file = %file.display(), entry = position, username,
                    "duplicate user in the users file; using the later entry");
            }
        }
        Ok(table)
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

/// Bounds what each assessment of the health sends between the nodes.
const COMPARED_PASSWORDS_MAX: usize = 500;
const FILE_BYTES_MAX: u64 = 4 << 20;
pub(crate) const USERS_MAX: usize = 10_000;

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

    /// A different digest would fail the check `flags` during a rolling upgrade.
    #[test]
    fn digest_of_grants_equals_that_of_the_previous_release() {
        let text = r#"[
            {"username": "admin", "password": "p", "perms": ["all"]},
            {"username": "node", "password": "p", "perms": ["join", "load", "status"]},
            {"username": "operator", "password": "p", "databases": ["*"], "perms": [
                "backup", "changes", "changes-admin", "databases", "join-read-only", "leader-ops",
                "mount", "purge", "remove", "snapshot", "statements", "ui"]},
            {"username": "app", "password": "p", "perms": ["query", "execute"],
                "databases": ["shop"], "time_limit": "5s", "hold_limit": "2s",
                "libsql_level": "weak", "libsql_foreign_keys": false, "libsql_timeout": "1m",
                "libsql_concurrent": true},
            {"username": "owner", "password": "p", "perms": ["all"], "databases": ["shop"]},
            {"username": "*", "perms": ["ready"]}
        ]"#;
        assert_eq!(
            users("digest", text).table().digest_grants(),
            "SHA256:e3a3df6a74c2ec604d313d328be3e04166d6a1fb2c4c417d52bf8ca9f6165941"
        );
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
