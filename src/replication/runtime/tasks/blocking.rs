//! Runs blocking work outside the async worker threads.

use std::any::Any;
use std::future::pending;
use std::panic::resume_unwind;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

use crate::requests::RequestError;
use crate::tasks::TaskGuard;
use wallaby_pages::Tenant;
use wallaby_sql::CancelToken;

/// Runs disk I/O or a long computation on the blocking thread pool and returns its result. A panic
/// in `work` propagates to the caller.
///
/// `work` continues if this future is dropped, as when a client disconnects. A permit, lease or
/// lock that covers it must therefore be moved into `work`.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_boxed(Box::new(move || Box::new(work()))).await {
        Ok(done) => *done.downcast().expect("`work` returns a `T`"),
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The runtime is shutting down and will drop the calling task too.
            Err(_) => pending().await,
        },
    }
}

type AnyOutput = Box<dyn Any + Send>;

/// Not generic, because Tokio's task code would otherwise be compiled again for every caller.
fn spawn_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    let guard = TaskGuard::current();
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || {
        let _guard = guard;
        span.in_scope(work)
    })
}

/// Like [`blocking`], for work whose cost a client controls; see
/// [`wallaby_sql::watchdog::isolate`].
///
/// # Errors
///
/// `Busy` if the work was not started.
pub async fn isolated<T: Send + 'static>(
    tenant: Tenant,
    cancel_token: CancelToken,
    what: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RequestError> {
    let done =
        blocking(move || wallaby_sql::watchdog::isolate(&tenant, &cancel_token, what, work)).await;
    done.map_err(|error| RequestError::Busy(error.to_string()))
}

/// Runs slow work from code that cannot await, such as a destructor. If the calling thread is
/// an async worker, another thread takes over its other tasks.
pub fn blocking_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
