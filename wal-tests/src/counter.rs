//! A counter workload for detecting stale reads. One thread increments the counter, and no read may
//! return less than the last acknowledged value.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;

use crate::client::{Client, Outcome};
use crate::cluster::ProcessCluster;
use crate::seed::Random;

/// The state shared by the counter's writer and readers.
#[derive(Debug, Default)]
pub struct Counter {
    /// The highest value whose write was acknowledged.
    pub acknowledged: AtomicI64,
    /// The number of read results checked.
    pub checked: AtomicUsize,
    /// Set to stop the writer and the readers.
    pub stop: AtomicBool,
}

impl Counter {
    /// Creates the table `counter(n)`.
    ///
    /// # Panics
    ///
    /// If the write fails.
    pub fn create(cluster: &ProcessCluster) {
        let create = json!([
            "CREATE TABLE counter(n INTEGER)",
            "INSERT INTO counter VALUES(0)"
        ]);
        let client = cluster.client();
        let _ = client.execute(cluster.address(0), &create).expect_success();
    }

    /// Spawns a thread that increments the counter through random nodes until `stop` is set. A
    /// write with an unknown outcome may commit after its successor, so the update uses `max`.
    pub fn raise(self: &Arc<Self>, addresses: Vec<String>, mut random: Random) -> JoinHandle<()> {
        let counter = Arc::clone(self);
        std::thread::spawn(move || {
            let client = Client::new(Duration::from_secs(2));
            let mut next = 1;
            while !counter.stop.load(Ordering::Relaxed) {
                let raise = json!([["UPDATE counter SET n = max(n, ?)", next]]);
                let address = &addresses[random.below(addresses.len())];
                match client.execute(address, &raise) {
                    Outcome::Completed(response) if response.error().is_none() => {
                        counter.acknowledged.store(next, Ordering::SeqCst);
                    }
                    _ => std::thread::sleep(Duration::from_millis(20)),
                }
                next += 1;
            }
        })
    }
}
