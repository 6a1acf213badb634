//! Runs [`Maintenance`] and overlapping long queries beside the clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::client::{Client, Outcome};
use crate::seed::Random;
use crate::variation::Maintenance;

/// The threads of that work, which end when this is dropped.
pub(super) struct Operator {
    is_stopped: Arc<AtomicBool>,
    /// Each returns how often it has succeeded.
    threads: Vec<JoinHandle<u64>>,
}

impl Operator {
    /// A load would restart the programs of mounts, so there is none unless `loads` is set.
    pub(super) fn start(addresses: &[String], loads: bool, random: &mut Random) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let start = |is_reader: bool| {
            let (is_stopped, mut random) = (Arc::clone(&is_stopped), random.fork());
            let addresses = addresses.to_vec();
            thread::spawn(move || {
                let client = Client::new(Duration::from_secs(30));
                let mut succeeded = 0;
                while !is_stopped.load(Ordering::Relaxed) {
                    let address = &addresses[random.below(addresses.len())];
                    succeeded += u64::from(if is_reader {
                        read_overlapping(&client, address)
                    } else {
                        maintain(&client, address, Maintenance::draw(&mut random), loads)
                    });
                    thread::sleep(Duration::from_millis(random.number_below(4000)));
                }
                succeeded
            })
        };
        let threads = [false, true].map(start).into();
        Self {
            is_stopped,
            threads,
        }
    }

    pub(super) fn finish(mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        for (thread, what) in self
            .threads
            .drain(..)
            .zip(["maintenance requests", "overlapping queries"])
        {
            crate::count(
                &format!("Torture: {what}"),
                thread.join().expect("the operator panicked"),
            );
        }
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn maintain(client: &Client, address: &str, work: Maintenance, loads: bool) -> bool {
    match work {
        Maintenance::Execute(sql) => {
            let outcome = client.execute_sql(address, sql);
            matches!(outcome, Outcome::Completed(it) if it.error().is_none())
        }
        Maintenance::Load(script) => {
            loads
                && client
                    .post(address, "/db/load", "", script.as_bytes())
                    .is_ok_and(|it| it.status == 200)
        }
    }
}

/// Each query reads the accounts before and after a delay, and must see the same snapshot.
fn read_overlapping(client: &Client, address: &str) -> bool {
    let sql = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT 500000) \
        SELECT (SELECT group_concat(balance) FROM account), (SELECT count(*) FROM n), \
        (SELECT group_concat(balance + 0) FROM account)";
    let read = || {
        let rows = client.query(address, "none", sql);
        rows.inspect(|rows| assert_eq!(rows[0][0], rows[0][2]))
            .is_ok()
    };
    thread::scope(|scope| {
        scope.spawn(read);
        thread::sleep(Duration::from_millis(70));
        read()
    })
}
