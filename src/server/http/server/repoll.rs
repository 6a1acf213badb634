//! Polls a connection again at once when it wakes itself.
//!
//! hyper passes a request's body to its handler through a channel, although both run in one task.
//! Tokio takes such a wake-up for a yield: it queues the task, and wakes another worker to steal
//! it. For a short request, those thread switches cost more than the request itself.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// A future whose wake-ups during a poll repeat the poll, instead of reaching the runtime.
pub(crate) struct Repolled<F> {
    future: F,
    relay: Arc<Relay>,
}

impl<F> Repolled<F> {
    pub(crate) fn new(future: F) -> Self {
        let relay = Arc::default();
        Self { future, relay }
    }
}

impl<F: Future + Unpin> Future for Repolled<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, relay } = self.get_mut();
        let waker = Waker::from(Arc::clone(relay));
        for _ in 0..POLLS_MAX {
            relay.task.take();
            relay.is_woken.swap(false, Ordering::SeqCst);
            let polled = Pin::new(&mut *future).poll(&mut Context::from_waker(&waker));
            relay.task.register(context.waker());
            if polled.is_ready() || !relay.is_woken.load(Ordering::SeqCst) {
                return polled;
            }
        }
        relay.task.wake();
        Poll::Pending
    }
}

#[derive(Default)]
struct Relay {
    is_woken: AtomicBool,
    /// Empty during a poll.
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

/// Enough for one request. A connection that stays busy must yield to the others.
const POLLS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use super::*;

    /// Polls once. Returns whether the future is ready, and the relay that stands for its task.
    fn poll(future: Pin<&mut impl Future>) -> (bool, Arc<Relay>) {
        let task = Arc::new(Relay::default());
        let polled = future.poll(&mut Context::from_waker(&Arc::clone(&task).into()));
        (polled.is_ready(), task)
    }

    #[test]
    fn only_a_busy_future_yields() {
        for (mut wakes, yields) in [(POLLS_MAX - 1, false), (POLLS_MAX, true)] {
            let future = pin!(poll_fn(|context| {
                if wakes == 0 {
                    return Poll::Ready(());
                }
                wakes -= 1;
                context.waker().wake_by_ref();
                Poll::Pending
            }));
            let (is_ready, task) = poll(pin!(Repolled::new(future)));
            assert_eq!(is_ready, !yields);
            assert_eq!(task.is_woken.load(Ordering::SeqCst), yields);
        }
    }

    #[test]
    fn later_wake_up_reaches_the_task() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let receiver = pin!(receiver);
        let mut future = pin!(Repolled::new(receiver));
        let (is_ready, task) = poll(future.as_mut());
        assert!(!is_ready && !task.is_woken.load(Ordering::SeqCst));
        sender.send(()).unwrap();
        assert!(task.is_woken.load(Ordering::SeqCst));
        assert!(poll(future).0);
    }
}
