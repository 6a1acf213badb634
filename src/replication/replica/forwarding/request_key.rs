//! The idempotency key that a write keeps on its way to the leader.

use std::sync::OnceLock;

use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::active_requests;
use wallaby_runtime::requests::idempotency_key::{IdempotencyKey, KeyGenerator};

/// The idempotency key of a write that is being routed. It is stable across retries.
#[derive(Debug)]
pub(crate) struct RequestKey(OnceLock<IdempotencyKey>);

impl RequestKey {
    /// Starts with the client's key, if there is one.
    pub(crate) fn new(key: Option<IdempotencyKey>) -> Self {
        Self(key.map_or_else(OnceLock::new, OnceLock::from))
    }

    /// The key, if the client supplied one or one has been generated.
    pub(crate) fn known(&self) -> Option<IdempotencyKey> {
        self.0.get().copied()
    }

    /// Chooses the error for the client. An unknown outcome of an earlier attempt takes precedence
    /// over the last error. A client that supplied its own key is told to retry with it.
    pub(crate) fn end(
        &self,
        unknown_outcome: Option<&RequestError>,
        error: RequestError,
    ) -> RequestError {
        match unknown_outcome {
            None => error,
            Some(unknown_outcome) if self.known().is_some_and(|key| !key.is_generated()) => {
                let what =
                    format!("{unknown_outcome}; send it again with the same Idempotency-Key");
                RequestError::TimedOut(what)
            }
            Some(unknown_outcome) => unknown_outcome.clone(),
        }
    }

    /// Returns the key, generating one if necessary.
    pub(crate) fn get_or_generate(&self, keys: &KeyGenerator) -> IdempotencyKey {
        *self
            .0
            .get_or_init(|| keys.generate(active_requests::is_traced()))
    }
}
