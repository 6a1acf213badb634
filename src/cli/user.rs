//! `wallaby user`: edits a users file. Entries and fields that a command does not concern are kept.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::builder::PossibleValuesParser;
use serde_json::{Value, json};
use wallaby_client::output;
use wallaby_http::auth::users::Users;
use wallaby_runtime::auth::{Permission, UserDatabases};

use crate::cli::password::{self, HashError};
use crate::cli::private_file::{self, FileError};

/// The flags of `wallaby user`.
#[derive(clap::Args)]
pub(crate) struct UserFlags {
    /// The users file.
    #[arg(long, global = true, value_name = "FILE", default_value = "users.json")]
    auth: PathBuf,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Add a user, and create the file if necessary.
    Add {
        #[command(flatten)]
        login: Login,
        /// Comma-separated permissions; see `wallaby help security-reference#permissions`.
        #[arg(long, value_name = "LIST", value_delimiter = ',', required = true,
            value_parser = permissions(), hide_possible_values = true)]
        perms: Vec<String>,
        /// Comma-separated databases on which the permissions apply, or * for all.
        #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_database)]
        databases: Vec<String>,
    },
    /// List the users and their permissions.
    List,
    /// Change the password of a user.
    Password(Login),
    /// Remove a user.
    Remove {
        /// Name of the user.
        name: String,
    },
}

/// A user, and the source of the new password.
#[derive(clap::Args)]
struct Login {
    /// Name of the user. The name * stands for all clients, and has no password.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Generate a password and print it, instead of reading one from a prompt or from stdin.
    #[arg(long)]
    generate: bool,
}

/// The reason a users file was not changed or listed. No message quotes a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UserError {
    #[error("the user * stands for all clients, and has no password")]
    AnonymousPassword,
    #[error("{} already has the user {:?}; see `wallaby user password`", .0.display(), .1)]
    Exists(PathBuf, String),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{} does not exist; name the users file with --auth FILE", .0.display())]
    Missing(PathBuf),
    #[error(transparent)]
    Password(#[from] HashError),
    #[error("{} is not a users file, which is a JSON array of objects", .0.display())]
    Structure(PathBuf),
    #[error("{} is not valid JSON: {}; correct it first", .0.display(), .1)]
    Syntax(PathBuf, serde_json::Error),
    #[error("{} has no user {:?}; see `wallaby user list`", .0.display(), .1)]
    Unknown(PathBuf, String),
}

/// An argument that no node would accept.
#[derive(Debug, thiserror::Error)]
enum ArgumentError {
    #[error("expected a database name (lowercase letters, digits and dashes), default or *")]
    Database,
    #[error("a name must not be empty, or contain a colon or a control character")]
    Name,
}

/// Lists or changes the users.
pub(crate) fn run(flags: &UserFlags) -> Result<(), UserError> {
    let file = &flags.auth;
    let is_new = !file.exists();
    let (verb, name, generated) = match &flags.action {
        Action::List => return list(file),
        Action::Add {
            login,
            perms,
            databases,
        } => ("added", &login.name, add(file, login, perms, databases)?),
        Action::Password(login) => ("changed", &login.name, set_password(file, login)?),
        Action::Remove { name } => {
            edit(file, name, true, |users| {
                users.retain(|user| user["username"] != *name);
            })?;
            ("removed", name, None)
        }
    };
    let path = file.display();
    let mut text = if is_new {
        format!("Created {path}, with {name} as its only user. To edit another file, pass --auth.")
    } else {
        format!("User {name} was {verb}. Copy {path} to every node, which reloads it by itself.")
    };
    let mut json = json!({ verb: name, "file": file.display().to_string() });
    if let Some(password) = generated {
        text = format!("{text}\nPassword: {password}");
        json["password"] = password.into();
    }
    output::report(text, &json);
    Ok(())
}

/// Returns the password if it was generated.
fn add(
    file: &Path,
    login: &Login,
    perms: &[String],
    databases: &[String],
) -> Result<Option<String>, UserError> {
    let mut user = json!({ "username": login.name });
    let mut generated = None;
    if login.name != ANONYMOUS || login.generate {
        read_expecting(file, &login.name, false)?;
        (user["password"], generated) = login.new_password()?;
    }
    user["perms"] = json!(perms);
    if !databases.is_empty() {
        user["databases"] = json!(databases);
    }
    edit(file, &login.name, false, |users| users.push(user))?;
    Ok(generated)
}

/// Returns the password if it was generated.
fn set_password(file: &Path, login: &Login) -> Result<Option<String>, UserError> {
    read_expecting(file, &login.name, true)?;
    let (hash, generated) = login.new_password()?;
    edit(file, &login.name, true, |users| {
        for user in users
            .iter_mut()
            .filter(|user| user["username"] == login.name)
        {
            user["password"] = hash.clone();
        }
    })?;
    Ok(generated)
}

impl Login {
    /// The hash of the new password, and the password if it was generated.
    fn new_password(&self) -> Result<(Value, Option<String>), UserError> {
        let password = match (self.name.as_str(), self.generate) {
            (ANONYMOUS, _) => return Err(UserError::AnonymousPassword),
            (_, true) => password::generate()?,
            (_, false) => password::read()?,
        };
        Ok((
            password::hash(&password)?.into(),
            self.generate.then_some(password),
        ))
    }
}

fn list(file: &Path) -> Result<(), UserError> {
    let users = read(file)?.ok_or_else(|| UserError::Missing(file.to_owned()))?;
    // An unknown field may be a misspelt `password`, so only these are shown.
    let shown = Vec::from_iter(users.iter().map(|user| {
        Value::from_iter(["username", "perms", "databases"].map(|key| (key, user[key].clone())))
    }));
    let words = |list: &Value| {
        let words = list
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        Vec::from_iter(words).join(",")
    };
    let mut rows = vec![["USER", "PERMISSIONS", "DATABASES"].map(str::to_owned)];
    rows.extend(shown.iter().map(|user| {
        let name = user["username"].as_str().unwrap_or_default();
        [
            name.to_owned(),
            words(&user["perms"]),
            words(&user["databases"]),
        ]
    }));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let (first, second) = (width(0), width(1));
    let lines = rows.iter().map(|[name, perms, databases]| {
        format!("{name:first$}  {perms:second$}  {databases}")
            .trim_end()
            .to_owned()
    });
    output::report(Vec::from_iter(lines).join("\n"), &shown.into());
    Ok(())
}

/// Applies `change`, provided that the user `name` exists or not, as `must_exist` says.
fn edit(
    file: &Path,
    name: &str,
    must_exist: bool,
    change: impl FnOnce(&mut Vec<Value>),
) -> Result<(), UserError> {
    let _lock = private_file::lock_directory(file)?;
    let mut users = read_expecting(file, name, must_exist)?;
    change(&mut users);
    let was_shared = file
        .metadata()
        .is_ok_and(|old| old.permissions().mode() & 0o044 != 0);
    private_file::write(file, &format!("{:#}\n", Value::from(users)))?;
    if was_shared {
        output::warn("only its owner can read the file now; the node must run as that owner");
    }
    if let Err(error) = Users::open(file) {
        output::warn(format_args!(
            "nodes reject the file until it is corrected: {error}"
        ));
    }
    Ok(())
}

/// Reads the users, and fails unless the user `name` exists or not, as `must_exist` says. Calling
/// this before a prompt saves the operator from typing a password in vain.
fn read_expecting(file: &Path, name: &str, must_exist: bool) -> Result<Vec<Value>, UserError> {
    let users = match read(file)? {
        None if must_exist => return Err(UserError::Missing(file.to_owned())),
        users => users.unwrap_or_default(),
    };
    match (
        users.iter().any(|user| user["username"] == name),
        must_exist,
    ) {
        (true, false) => Err(UserError::Exists(file.to_owned(), name.to_owned())),
        (false, true) => Err(UserError::Unknown(file.to_owned(), name.to_owned())),
        _ => Ok(users),
    }
}

fn read(file: &Path) -> Result<Option<Vec<Value>>, UserError> {
    let Some(text) = private_file::read(file)? else {
        return Ok(None);
    };
    match serde_json::from_str(&text) {
        Ok(Value::Array(users)) if users.iter().all(Value::is_object) => Ok(Some(users)),
        Ok(_) => Err(UserError::Structure(file.to_owned())),
        Err(error) => Err(UserError::Syntax(file.to_owned(), error)),
    }
}

fn permissions() -> PossibleValuesParser {
    let names = Permission::ALL.map(|(_, name)| name);
    PossibleValuesParser::new(std::iter::once("all").chain(names))
}

fn parse_name(name: &str) -> Result<String, ArgumentError> {
    let is_valid = !name.is_empty() && !name.contains(|it: char| it == ':' || it.is_control());
    is_valid.then(|| name.to_owned()).ok_or(ArgumentError::Name)
}

fn parse_database(name: &str) -> Result<String, ArgumentError> {
    let is_valid = ["*", UserDatabases::DEFAULT_NAME].contains(&name)
        || name.parse::<wallaby_host::DatabaseName>().is_ok();
    is_valid
        .then(|| name.to_owned())
        .ok_or(ArgumentError::Database)
}

/// The username whose permissions apply to every client.
const ANONYMOUS: &str = "*";
