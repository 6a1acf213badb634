//! `wallaby keygen`: generates a cluster key file.

use std::path::Path;

use serde_json::json;
use wallaby_client::output;
use wallaby_transport::{ClusterKey, TransportError};

/// Writes a new key to `file`, readable only by its owner, and prints instructions.
///
/// # Errors
///
/// The file already exists (it may hold the key of a running cluster), or cannot be written.
pub(crate) fn run(file: &Path) -> Result<(), TransportError> {
    ClusterKey::generate()?.write_new(file)?;
    let text = format!(
        "Wrote {0}. Copy it to every node and start each with --cluster-key {0}. Keep it secret: \
         anyone who has it can join the cluster and read and change all data. For --archive-key, \
         use `wallaby archive keygen`.",
        file.display()
    );
    output::report(text, &json!({ "file": file.display().to_string() }));
    Ok(())
}
