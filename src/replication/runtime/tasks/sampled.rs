//! A value that is measured on the disk, for code that must keep running while the disk hangs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::tasks::blocking::blocking;

/// The last measurement of a value. Refreshing it occupies at most one thread at a time.
#[derive(Debug, Default)]
pub struct Sampled<T> {
    latest: Arc<Mutex<Sample<T>>>,
    running: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Sample<T> {
    value: T,
    /// When the measurement of `value` began.
    taken: Option<Instant>,
    /// When the running measurement began.
    running_since: Option<Instant>,
}

impl<T: Clone + Send + 'static> Sampled<T> {
    /// The last measurement.
    pub fn get(&self) -> T {
        self.latest.lock().value.clone()
    }

    /// Measures on the calling thread. Blocks.
    pub fn measure(&self, measure: impl FnOnce() -> T) {
        store(&self.latest, measure);
    }

    /// Measures on a blocking thread, unless the last measurement is younger than `age_max`. Keeps
    /// the last one if the disk does not respond promptly.
    pub async fn refresh(&self, age_max: Duration, measure: impl FnOnce() -> T + Send + 'static) {
        let asked = Instant::now();
        let is_fresh = || (self.latest.lock().taken).is_some_and(|at| at + age_max > asked);
        let since = self.latest.lock().running_since.unwrap_or(asked);
        if is_fresh() || since + WAIT_MAX <= asked {
            return;
        }
        let refreshed = async {
            let running = Arc::clone(&self.running).lock_owned().await;
            if is_fresh() {
                return;
            }
            let latest = Arc::clone(&self.latest);
            // The thread holds the lock, because the call continues after the timeout.
            blocking(move || {
                latest.lock().running_since = Some(Instant::now());
                store(&latest, measure);
                latest.lock().running_since = None;
                drop(running);
            })
            .await;
        };
        drop(tokio::time::timeout(WAIT_MAX, refreshed).await);
    }
}

fn store<T>(latest: &Mutex<Sample<T>>, measure: impl FnOnce() -> T) {
    let taken = Some(Instant::now());
    let value = measure();
    let mut latest = latest.lock();
    if taken >= latest.taken {
        latest.value = value;
        latest.taken = taken;
    }
}

/// Shorter than the timeouts of peers' polls and of common probes.
const WAIT_MAX: Duration = Duration::from_millis(250);
