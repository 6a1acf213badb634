//! The thread that has each database look for calls to the disk that do not return, and
//! looks for statements that ignore their cancellation.
//!
//! The thread reads only memory and uses no async runtime, so a hung disk cannot delay it.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use tokio::runtime::Handle;

use crate::registry::Registry;
use wallaby_replica::DISK_WATCH_INTERVAL;
use wallaby_runtime::health::host::HostHealth;

/// Owns the thread, and stops it when dropped.
pub(crate) struct DiskWatch {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl DiskWatch {
    /// Starts the thread. `runtimes` are the runtimes whose workers run queries.
    pub(crate) fn start(
        registry: Arc<Registry>,
        health: Arc<HostHealth>,
        runtimes: [Handle; 3],
    ) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let watch = move || {
            while stopped.recv_timeout(DISK_WATCH_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout)
            {
                wallaby_sql::watchdog::inspect();
                let pending = health.pending_calls();
                for slot in registry.slots() {
                    slot.observe_disk(&pending);
                }
                // A query may block the worker that polls the sockets and timers, while the other
                // workers are parked. Spawning an empty task wakes one of them to take over.
                if health.has_inline_reads() {
                    for runtime in &runtimes {
                        drop(runtime.spawn(async {}));
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("disk watch".to_owned());
        let thread = Some(thread.spawn(watch)?);
        Ok(Self { stop, thread })
    }
}

impl Drop for DiskWatch {
    fn drop(&mut self) {
        // Sending and joining fail only if the thread has panicked, which the panic hook reports.
        let _ = self.stop.send(());
        drop(self.thread.take().map(JoinHandle::join));
    }
}
