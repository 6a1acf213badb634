//! `wallaby keygen`: generates a cluster key file.

use std::path::{Path, PathBuf};

use serde_json::json;
use wallaby_api::remedy::quote_path;
use wallaby_client::output;
use wallaby_transport::{ClusterKey, TransportError};

/// The reason no key was written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeygenError {
    #[error("{} already exists, and a cluster may be using it; name a new file", .0.display())]
    Exists(PathBuf),
    #[error(transparent)]
    Key(#[from] TransportError),
}

/// Writes a new key to `file`, readable only by its owner, and prints instructions.
///
/// # Errors
///
/// The file already exists (it may hold the key of a running cluster), or cannot be written.
pub(crate) fn run(file: &Path) -> Result<(), KeygenError> {
    if file.exists() {
        return Err(KeygenError::Exists(file.to_owned()));
    }
    ClusterKey::generate()?.write_new(file)?;
    let text = format!(
        "Wrote {}. Copy it to every node and start each with --cluster-key {}. Keep it secret: \
         anyone who has it can join the cluster and read and change all data. For --archive-key, \
         use `wallaby archive keygen`.",
        file.display(),
        quote_path(file)
    );
    output::report(text, &json!({ "file": file.display().to_string() }));
    Ok(())
}
