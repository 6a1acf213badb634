//! The reasons for a 401 response.

use replica::{Client, Permission};

/// Why a request is not authorized. Both cases have the status 401, as in rqlite.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum AuthError {
    /// The credentials are missing or wrong. The message does not reveal whether the user exists.
    #[error("authentication required: the username and password are missing or incorrect")]
    Unauthenticated,
    /// The credentials are valid, but the user does not have these permissions.
    #[error("permission denied: the user lacks {}", describe(.0))]
    MissingPermissions(Vec<Permission>),
}

impl AuthError {
    /// Explains why `client` was denied the `required` permissions.
    pub(crate) fn explain(client: &Client, required: &[Permission]) -> Self {
        let mut missing = required.to_vec();
        missing.retain(|permission| !client.permits(&[*permission]));
        match client.user() {
            // The list is empty if the users file was reloaded after the check.
            Some(_) if !missing.is_empty() => Self::MissingPermissions(missing),
            _ => Self::Unauthenticated,
        }
    }
}

fn describe(permissions: &[Permission]) -> String {
    let names: Vec<_> = permissions
        .iter()
        .map(|permission| format!("`{}`", permission.name()))
        .collect();
    let plural = if names.len() == 1 { "" } else { "s" };
    format!("the {} permission{plural}", names.join(" and "))
}
