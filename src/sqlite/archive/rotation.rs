//! Credentials that follow the file from which they came, so that a rotation needs no restart.
//!
//! The file is read before each request, which costs far less than the request. Token files of web
//! and workload identities are not handled here, because `object_store` reads those again itself.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::{CredentialProvider, Result};
use parking_lot::Mutex;

type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

/// Replaces `initial` with the result of `build` whenever `read` returns something other than it
/// did last, starting with `content`.
pub(crate) fn rotating<S, C>(
    content: S,
    initial: Provider<C>,
    read: impl Fn() -> S + Send + Sync + 'static,
    build: impl Fn(&S) -> std::result::Result<Provider<C>, String> + Send + Sync + 'static,
) -> Provider<C>
where
    S: PartialEq + Send + 'static,
    C: Send + Sync + 'static,
{
    let state = Mutex::new((content, initial));
    Arc::new(Rotating(Box::new(move || {
        let (content, provider) = &mut *state.lock();
        let found = read();
        if found != *content {
            match build(&found) {
                Ok(new) => {
                    tracing::info!("the object store's credentials have changed");
                    *provider = new;
                }
                // The file may be in the middle of its replacement.
                Err(reason) => tracing::warn!(
                    reason,
                    "cannot use the object store's credentials file; keeping the last credentials"
                ),
            }
            *content = found;
        }
        Arc::clone(provider)
    })))
}

struct Rotating<C>(Box<dyn Fn() -> Provider<C> + Send + Sync>);

#[async_trait]
impl<C: Send + Sync> CredentialProvider for Rotating<C> {
    type Credential = C;

    async fn get_credential(&self) -> Result<Arc<C>> {
        (self.0)().get_credential().await
    }
}

impl<C> fmt::Debug for Rotating<C> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Rotating")
    }
}
