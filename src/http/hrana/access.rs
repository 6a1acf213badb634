//! Decides who may use the Hrana endpoints, and to whom a baton belongs.

use http::{Response, StatusCode};

use node::{CredentialStore as _, Credentials, Permission};

use crate::hrana::error;
use crate::server::body::Body;
use crate::server::state::Server;

const UNAUTHENTICATED: &str = "authentication required: the username and password are missing or \
    incorrect; set the client's auth token to USERNAME:PASSWORD";
const UNPERMITTED: &str = "permission denied: the user lacks both the `query` and the `execute` \
    permission";

const EVERY_PERMISSION: [Permission; Permission::ALL.len()] = {
    let mut every = [Permission::Query; Permission::ALL.len()];
    let mut position = 0;
    while position < every.len() {
        every[position] = Permission::ALL[position].0;
        position += 1;
    }
    every
};

/// Requires `query` or `execute`. The node then checks the permission of each statement. The error
/// is the response that rejects the request.
pub(crate) async fn authorize(
    server: &Server,
    caller: Option<&Credentials>,
) -> Result<(), Response<Body>> {
    if server.node.permits(caller, &[Permission::Query]).await {
        return Ok(());
    }
    // The first check has cached a correct password, so a wrong one is not hashed again.
    let users = server.options.users.as_deref();
    if users.and_then(|users| users.permits_cached(caller, &[Permission::Execute])) == Some(true) {
        return Ok(());
    }
    let is_user = users.zip(caller);
    let is_user = is_user.is_some_and(|(users, caller)| users.is_authenticated(caller));
    let message = if is_user {
        UNPERMITTED
    } else {
        UNAUTHENTICATED
    };
    let code = "UNAUTHORIZED";
    Err(error::response(StatusCode::UNAUTHORIZED, code, message))
}

/// The name to which the caller's batons are bound: the username if the password is correct, and
/// otherwise the empty name that all anonymous clients share.
pub(super) async fn baton_owner<'a>(server: &Server, caller: Option<&'a Credentials>) -> &'a str {
    let Some((users, caller)) = server.options.users.as_deref().zip(caller) else {
        return "";
    };
    if !users.is_authenticated(caller) {
        // If anonymous clients may query, the password has not been verified yet. This does it.
        server.node.permits(Some(caller), &EVERY_PERMISSION).await;
        if !users.is_authenticated(caller) {
            return "";
        }
    }
    &caller.username
}
