//! The way off the async workers.

use std::future::pending;
use std::panic::resume_unwind;

/// Runs what waits for a disk or computes for long where it holds nobody up, and gives back what
/// came of it.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The runtime stops, and with it whoever waits here.
            Err(_) => pending().await,
        },
    }
}
