//! Delivers the result of a Raft proposal to its proposer.

use openraft::raft::responder::Responder;
use tokio::sync::oneshot;

use super::types::TypeConfig;

/// An openraft responder that passes the result of one proposal to a callback.
///
/// The callback runs on the thread that produces the result, which avoids a task wake-up when the
/// result only needs bookkeeping. The callback must therefore return quickly.
pub struct ProposalResponder<T>(Option<Box<dyn FnOnce(Option<T>) + Send>>);

impl<T: Send + 'static> ProposalResponder<T> {
    /// Creates a responder that calls `callback` exactly once: with the result, or with `None` if
    /// Raft drops the responder first (for example, at shutdown).
    #[must_use]
    pub fn with_callback(callback: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Self(Some(Box::new(callback)))
    }

    /// Creates a responder and a receiver for the result. The channel closes if Raft drops the
    /// responder without a result.
    #[must_use]
    pub fn channel() -> (Self, oneshot::Receiver<T>) {
        let (done, outcome) = oneshot::channel();
        let callback = move |known: Option<T>| {
            if let Some(known) = known {
                // The receiver may have been dropped.
                let _ = done.send(known);
            }
        };
        (Self::with_callback(callback), outcome)
    }
}

impl<T> Drop for ProposalResponder<T> {
    fn drop(&mut self) {
        if let Some(callback) = self.0.take() {
            callback(None);
        }
    }
}

impl<T: openraft::OptionalSend + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_complete(mut self, result: T) {
        if let Some(callback) = self.0.take() {
            callback(Some(result));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responder_reports_result_or_drop() {
        let (outcome, known) = ProposalResponder::channel();
        outcome.on_complete(7);
        assert_eq!(known.await, Ok(7));
        let (outcome, unknown) = ProposalResponder::<u32>::channel();
        drop(outcome);
        assert!(unknown.await.is_err());
        let (done, received) = oneshot::channel();
        drop(ProposalResponder::<u32>::with_callback(move |known| {
            done.send(known).expect("the receiver is alive");
        }));
        assert_eq!(received.await, Ok(None));
    }
}
