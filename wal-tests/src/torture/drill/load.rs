//! The clients that run during the drill.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::ledger::{Ledger, database_name};
use crate::seed::Random;

/// What the clients write. A fifth of the named databases sleeps under every load.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Load {
    /// Nothing, so that no failing request reveals a fault.
    Idle,
    /// Two databases stay busy, including the default one, and others wake now and then.
    Light,
    /// More databases are written than may be open, with pauses.
    Spread,
    /// The same databases are written as fast as the cluster commits.
    Full,
}

/// The threads of the clients, which end on drop.
pub(super) struct Writers {
    control: Arc<Control>,
    threads: Vec<JoinHandle<()>>,
}

struct Control {
    /// `None` ends the threads.
    load: Mutex<Option<Load>>,
    changes_catalog: AtomicBool,
}

impl Control {
    fn load(&self) -> Option<Load> {
        *self.load.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, load: Option<Load>) {
        *self.load.lock().unwrap_or_else(PoisonError::into_inner) = load;
    }
}

impl Writers {
    pub(super) fn start(
        ledger: &Arc<Ledger>,
        addresses: &[String],
        databases: usize,
        random: &mut Random,
    ) -> Self {
        let control = Arc::new(Control {
            load: Mutex::new(Some(Load::Light)),
            changes_catalog: AtomicBool::new(false),
        });
        let start = |number: usize| {
            let control = Arc::clone(&control);
            let ledger = Arc::clone(ledger);
            let addresses = addresses.to_vec();
            let mut random = random.fork();
            thread::spawn(move || {
                while let Some(load) = control.load() {
                    let address = &addresses[random.below(addresses.len())];
                    let any = 1 + random.below(databases * 4 / 5);
                    let (database, pause_ms) = match (load, number) {
                        (_, ADMINISTRATOR) => {
                            if control.changes_catalog.swap(false, Ordering::Relaxed) {
                                ledger.change_catalog(address);
                            }
                            (None, 100)
                        }
                        (Load::Full, 0 | 1) => (Some(number), 1),
                        (Load::Full, _) => (Some(any), 1),
                        (Load::Light | Load::Spread, 0 | 1) => (Some(number), 300),
                        (Load::Light, 2) | (Load::Spread, _) => (Some(any), 2000),
                        _ => (None, 200),
                    };
                    if let Some(database) = database {
                        // Faults make writes fail, and the ledger has only the acknowledged ones.
                        drop(ledger.write(address, &database_name(database)));
                    }
                    thread::sleep(Duration::from_millis(pause_ms));
                }
            })
        };
        let threads = (0..=ADMINISTRATOR).map(start).collect();
        Self { control, threads }
    }

    pub(super) fn set(&self, load: Load) {
        self.control.set(Some(load));
    }

    /// Has a token revoked, a database deleted and another one created, unless the load is idle.
    pub(super) fn change_catalog(&self) {
        let is_active = self.control.load() != Some(Load::Idle);
        self.control
            .changes_catalog
            .store(is_active, Ordering::Relaxed);
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.control.set(None);
        for writer in self.threads.drain(..) {
            assert!(
                writer.join().is_ok() || thread::panicking(),
                "a writer panicked"
            );
        }
    }
}

/// The number of the thread that changes the catalog. The threads before it write rows.
const ADMINISTRATOR: usize = 9;
