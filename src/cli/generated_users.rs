//! The users file that `--auth-generate` keeps in the data directory, so that the container image
//! is secure without any configuration.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use wallaby_replica::belongs_to_node;

use crate::cli::password::{self, HashError};
use crate::cli::private_file::{self, FileError};

/// The reason `--auth-generate` has no users file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GeneratedUsersError {
    #[error(transparent)]
    Directory(#[from] wallaby_runtime::error::Error),
    /// A new password would lock out the clients that the node already has.
    #[error(
        "{} has the data of a node but no {USERS}, and --auth-generate creates that only for a new \
         node; pass --auth FILE, or `--auth off` to give every client full access (for the \
         container image, see `wallaby help install#run-a-single-node`)",
        .0.display()
    )]
    ExistingNode(PathBuf),
    #[error("--auth-generate: {0}")]
    File(#[from] FileError),
    #[error("--auth-generate: {0}")]
    Password(#[from] HashError),
}

/// Returns the users file, or `None` if the node is new and has none yet.
pub(crate) fn find(data_dir: &Path) -> Result<Option<PathBuf>, GeneratedUsersError> {
    let file = data_dir.join(USERS);
    if fs::exists(&file).map_err(FileError::of(&file))? {
        return Ok(Some(file));
    }
    if belongs_to_node(data_dir)? {
        return Err(GeneratedUsersError::ExistingNode(data_dir.to_owned()));
    }
    Ok(None)
}

/// Creates the users file, and logs the password of its administrator.
///
/// The password is saved before the users, and the users before the node's own files. A start that
/// fails at any point can therefore be repeated.
pub(crate) fn create(data_dir: &Path) -> Result<PathBuf, GeneratedUsersError> {
    fs::create_dir_all(data_dir).map_err(FileError::of(data_dir))?;
    let (file, login_file) = (data_dir.join(USERS), data_dir.join(LOGIN));
    let password = password::generate()?;
    let users = json!([
        { "username": "admin", "password": password::hash(&password)?, "perms": ["all"] },
        // Load balancers probe without credentials.
        { "username": "*", "perms": ["ready"] },
    ]);
    private_file::write(&login_file, &format!("user = \"admin:{password}\"\n"))?;
    private_file::write(&file, &format!("{users:#}\n"))?;
    tracing::warn!(
        "created the user admin with the password {password}; it is logged only now, and saved in \
         {}",
        login_file.display()
    );
    Ok(file)
}

/// The file with the administrator's login, for `--config` of the client commands.
const LOGIN: &str = "admin.toml";
const USERS: &str = "users.json";
