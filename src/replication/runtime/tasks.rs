//! Gives every background task an owner that stops it.

pub mod blocking;
pub mod sampled;
pub mod timers;

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tracing::{Instrument as _, Span};

use crate::health::Health;

/// The tasks of one owner, such as a replica. Clones add to the same set.
#[derive(Clone)]
pub struct Tasks {
    /// Every task holds a receiver, so the channel also tells when the last one has ended.
    is_closed: watch::Sender<bool>,
    runtime: Handle,
    health: Arc<Health>,
    /// Adds the name of a named database to the log lines of its tasks.
    span: Span,
}

/// A task did not finish, because its owner was closed or it panicked.
#[derive(Debug, thiserror::Error)]
#[error("the operation was interrupted, because the database is closing on this node")]
pub struct TaskStopped;

/// Keeps [`Tasks::close`] waiting for work that a task has handed to another thread.
#[derive(Clone)]
pub(crate) struct TaskGuard(watch::Receiver<bool>);

tokio::task_local! {
    static CURRENT: TaskGuard;
}

impl TaskGuard {
    /// The guard of the calling task, if that has an owner.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }
}

impl Tasks {
    /// An empty set on the current runtime. A task that panics fails `health`.
    pub fn new(health: &Arc<Health>) -> Self {
        Self {
            is_closed: watch::Sender::new(false),
            runtime: Handle::current(),
            health: Arc::clone(health),
            span: Span::current(),
        }
    }

    /// The same set, through which new tasks start on `runtime`.
    #[must_use]
    pub fn on(&self, runtime: &Handle) -> Self {
        Self {
            runtime: runtime.clone(),
            ..self.clone()
        }
    }

    /// The runtime on which the tasks run.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs `task` in the background. It is dropped unpolled if the set is closed.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Not generic, because Tokio's task code would otherwise be compiled again for every caller.
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(self.adopt(name, task));
    }

    /// Like [`Self::spawn`], with a result. The task continues if the returned future is dropped.
    pub fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = Result<T, TaskStopped>> + use<T, F> {
        let (sender, result) = oneshot::channel();
        self.spawn(name, async move { drop(sender.send(task.await)) });
        result.map(|result| result.map_err(|_| TaskStopped))
    }

    /// Makes `work` one of these tasks, although the caller polls it.
    pub fn adopt<F: Future>(
        &self,
        name: &'static str,
        work: F,
    ) -> impl Future<Output = Result<F::Output, TaskStopped>> + use<F> {
        let guard = TaskGuard(self.is_closed.subscribe());
        let health = Arc::clone(&self.health);
        let TaskGuard(mut is_closed) = guard.clone();
        let work = work.instrument(self.span.clone());
        CURRENT.scope(guard, async move {
            let closed = async {
                if is_closed.wait_for(|is_closed| *is_closed).await.is_err() {
                    // Every handle has been dropped, so the set can no longer be closed.
                    pending::<()>().await;
                }
            };
            // Whatever state the panic leaves behind is not used again, because its owner fails.
            let result = tokio::select! {
                biased;
                () = closed => return Err(TaskStopped),
                result = AssertUnwindSafe(work).catch_unwind() => result,
            };
            result.map_err(|_| {
                health.fail(format!("the task \"{name}\" has panicked"));
                TaskStopped
            })
        })
    }

    /// Stops every task at its next await, and waits until it and its blocking work have ended.
    /// Must not be called by one of the tasks.
    pub async fn close(&self) {
        self.is_closed.send_replace(true);
        self.is_closed.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::tasks::blocking::blocking;

    #[tokio::test]
    async fn closing_waits_for_the_blocking_work_of_a_stopped_task() {
        let tasks = Tasks::new(&Arc::default());
        let (started, has_started) = oneshot::channel();
        let (finish, may_finish) = mpsc::channel();
        let work = move || started.send(()).map(|()| may_finish.recv());
        let result = tasks.run("test", blocking(work));
        has_started.await.unwrap();
        assert_eq!(tasks.close().now_or_never(), None);
        assert!(result.await.is_err());
        assert_eq!(tasks.close().now_or_never(), None);
        finish.send(()).unwrap();
        tasks.close().await;
        assert!(tasks.run("late", async {}).await.is_err());
    }

    #[tokio::test]
    async fn panic_fails_the_owner() {
        let health = Arc::default();
        let result = Tasks::new(&health).run("test", async { panic!("a bug") });
        assert!(result.await.is_err());
        assert_eq!(health.failure().unwrap(), "the task \"test\" has panicked");
    }
}
