//! Checks the tokens of one database against this node's copy of the catalog.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use super::token::Token;
use crate::catalog::Catalog;
use crate::record::DatabaseId;
use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::auth::logins::LoginError;
use wallaby_runtime::auth::{DatabaseScope, Permission, SessionOptions};

struct Scope {
    catalog: Catalog,
    uuid: DatabaseId,
}

/// The authorizer of a named database.
pub(crate) fn authorizer(
    users: &Arc<Authorizer>,
    catalog: &Catalog,
    uuid: DatabaseId,
) -> Arc<Authorizer> {
    let catalog = catalog.clone();
    Arc::new(users.scoped(Box::new(Scope { catalog, uuid })))
}

impl DatabaseScope for Scope {
    fn name(&self) -> String {
        let record = self.catalog.by_uuid(self.uuid);
        record
            .map(|record| record.name.to_string())
            .unwrap_or_default()
    }

    fn uuid(&self) -> u128 {
        self.uuid.into()
    }

    fn token_permissions(&self, token: &str) -> &'static [Permission] {
        match check(&self.catalog, token) {
            Ok(token) if token.uuid == self.uuid => token.access.permissions(),
            _ => &[],
        }
    }

    fn can_check_tokens(&self) -> bool {
        self.catalog.is_trusted()
    }

    fn token_options(&self, token: &str) -> SessionOptions {
        check(&self.catalog, token).map_or(SessionOptions::default(), |token| token.options)
    }
}

/// The debug output omits the catalog, because the catalog holds the key for tokens.
impl std::fmt::Debug for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Scope({})", self.uuid)
    }
}

pub(super) enum Rejection {
    Final(LoginError),
    /// A newer copy of the catalog may accept the token.
    UnlessStale(LoginError),
}

/// Checks a token against this node's copy of the catalog.
pub(super) fn check(catalog: &Catalog, text: &str) -> Result<Arc<Token>, Rejection> {
    use LoginError::{CatalogUnavailable, ExpiredToken, InvalidToken, RevokedToken};
    use Rejection::{Final, UnlessStale};
    let secrets = catalog.accepted_secrets(now().as_secs());
    if secrets.is_empty() {
        return Err(UnlessStale(InvalidToken));
    }
    let token = Token::verify(text, &secrets).ok_or(Final(InvalidToken))?;
    if token.expires_at.is_some_and(|at| at <= now().as_secs()) {
        return Err(Final(ExpiredToken));
    }
    match catalog.by_uuid(token.uuid) {
        // A token with a higher generation is valid: this node's copy of the catalog lags.
        Some(record) if token.generation < record.token_generation => Err(Final(RevokedToken)),
        _ if !catalog.is_trusted() => Err(UnlessStale(CatalogUnavailable)),
        Some(record) if record.deleted_at.is_none() => Ok(token),
        _ => Err(UnlessStale(RevokedToken)),
    }
}

pub(super) fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
