//! Carries a panic across SQLite, through which it must not unwind.
//!
//! A callback catches the panic and returns an error code. The thread keeps the panic, and the code
//! that called SQLite resumes it once SQLite has returned. Some callbacks cannot report an error,
//! so the shim also rejects any commit in between.
//!
//! A panic on one of SQLite's sorter threads is not resumed. It fails the statement, whose
//! temporary files are all that such a thread uses.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;

thread_local! {
    /// Separate from the payload, because a value without a destructor is cheaper to read.
    static IS_PENDING: Cell<bool> = const { Cell::new(false) };
    static PAYLOAD: Cell<Option<Box<dyn Any + Send>>> = const { Cell::new(None) };
}

/// Runs the body of one of SQLite's callbacks, and returns `on_panic` if it panics.
pub fn catch_callback_panic<T>(on_panic: T, callback: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(callback)).unwrap_or_else(|payload| {
        // Only the first panic is kept. A thread that unwinds already has one.
        if !thread::panicking() && !IS_PENDING.replace(true) {
            // This fails only while the thread exits.
            let _ = PAYLOAD.try_with(|kept| kept.set(Some(payload)));
        }
        on_panic
    })
}

/// Continues the panic that a callback has caught on this thread, if any.
#[inline]
pub fn resume_callback_panic() {
    if IS_PENDING.replace(false)
        && let Ok(Some(payload)) = PAYLOAD.try_with(Cell::take)
        && !thread::panicking()
    {
        resume_unwind(payload);
    }
}

/// Whether a callback has panicked on this thread, and the panic has not been resumed.
pub(crate) fn is_callback_panic_pending() -> bool {
    IS_PENDING.get()
}
