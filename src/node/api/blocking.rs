//! Runs blocking work outside the async worker threads.

use std::future::pending;
use std::panic::resume_unwind;

/// Runs disk I/O or a long computation on the blocking thread pool and returns its result. A panic
/// in `work` propagates to the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The runtime is shutting down and will drop the calling task too.
            Err(_) => pending().await,
        },
    }
}
