//! Tracks the progress of snapshot transfers, for `/status` and the log, and the log entries that
//! their receivers will need afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use wallaby_runtime::status::{CatchUp, TransferStatus};

/// The snapshot transfers that this node is sending or receiving.
#[derive(Debug, Default)]
pub struct Transfers {
    state: Mutex<TransfersState>,
}

#[derive(Debug, Default)]
struct TransfersState {
    last: u64,
    running: BTreeMap<u64, Running>,
    /// By receiver: the index after which the log must be retained, and when that need expires.
    retained_indexes: BTreeMap<u64, (u64, Option<Instant>)>,
    newest_sent_index: u64,
}

#[derive(Debug)]
struct Running {
    status: TransferStatus,
    started: Instant,
    logged: Instant,
    /// The time and byte count of the last rate sample.
    last_sample: (Instant, u64),
}

/// A handle to a running transfer. Dropping it ends the transfer.
#[derive(Debug)]
pub struct Transfer {
    transfers: Arc<Transfers>,
    number: u64,
}

impl Transfers {
    pub(crate) fn begin(self: &Arc<Self>, peer: u64, is_sending: bool) -> Transfer {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.last += 1;
        let number = state.last;
        let status = TransferStatus {
            peer,
            is_sending,
            phase: "preparing",
            ..TransferStatus::default()
        };
        let running = Running {
            status,
            started: now,
            logged: now,
            last_sample: (now, 0),
        };
        state.running.insert(number, running);
        Transfer {
            transfers: Arc::clone(self),
            number,
        }
    }

    /// The transfers in progress.
    pub fn all(&self) -> Vec<TransferStatus> {
        let state = self.state.lock();
        let running = state.running.values();
        running.map(|running| running.status.clone()).collect()
    }

    /// Returns the progress of the snapshot that this node is receiving, if any.
    pub fn catch_up(&self) -> Option<CatchUp> {
        let mut all = self.all().into_iter();
        let received = all.find(|transfer| !transfer.is_sending)?;
        Some(CatchUp {
            percent: received.percent,
            bytes_per_second: received.bytes_per_second,
        })
    }

    /// Returns the index of the newest snapshot that this node has begun to send, or 0.
    pub(crate) fn newest_sent_index(&self) -> u64 {
        self.state.lock().newest_sent_index
    }

    /// Returns the lowest index after which a receiver still needs the log.
    pub fn needed(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state
            .retained_indexes
            .retain(|_, (_, until)| until.is_none_or(|until| until > now));
        state
            .retained_indexes
            .values()
            .map(|(index, _)| *index)
            .min()
    }
}

impl Transfer {
    /// Records the snapshot's index, and that the receiver will need the log after `needed`.
    pub fn at(&self, index: u64, needed: Option<u64>) {
        let mut state = self.transfers.state.lock();
        let Some(running) = state.running.get_mut(&self.number) else {
            return;
        };
        running.status.index = index;
        let peer = running.status.peer;
        if let Some(needed) = needed {
            state.retained_indexes.insert(peer, (needed, None));
            state.newest_sent_index = state.newest_sent_index.max(index);
        }
    }

    pub(crate) fn phase(&self, phase: &'static str) {
        self.change(|status| {
            status.phase = phase;
            status.percent = 0;
        });
    }

    /// Records that `done` of `all` pages are processed and that `bytes` more were transferred.
    pub fn advance(&self, done: u64, all: u64, bytes: usize) {
        self.change(|status| {
            let percent = done.saturating_mul(100) / all.max(1);
            status.percent = u8::try_from(percent.min(100)).unwrap_or(100);
            status.bytes += bytes as u64;
        });
    }

    pub(crate) fn bytes(&self) -> u64 {
        let state = self.transfers.state.lock();
        let running = state.running.get(&self.number);
        running.map_or(0, |running| running.status.bytes)
    }

    fn change(&self, change: impl FnOnce(&mut TransferStatus)) {
        let mut state = self.transfers.state.lock();
        let Some(running) = state.running.get_mut(&self.number) else {
            return;
        };
        change(&mut running.status);
        let now = Instant::now();
        let (at, before) = running.last_sample;
        let passed = now.duration_since(at);
        if passed >= RATE_WINDOW {
            running.status.bytes_per_second = rate(running.status.bytes - before, passed);
            running.last_sample = (now, running.status.bytes);
        } else if now.duration_since(running.started) < RATE_WINDOW {
            running.status.bytes_per_second = rate(running.status.bytes, passed);
        }
        if now.duration_since(running.logged) >= LOG_INTERVAL {
            running.logged = now;
            let TransferStatus {
                peer,
                is_sending,
                phase,
                index,
                percent,
                bytes,
                bytes_per_second,
            } = running.status;
            tracing::info!(
                peer,
                is_sending,
                phase,
                index,
                percent,
                bytes,
                bytes_per_second,
                "snapshot transfer in progress"
            );
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut state = self.transfers.state.lock();
        let Some(finished) = state.running.remove(&self.number) else {
            return;
        };
        if let Some((_, until)) = state.retained_indexes.get_mut(&finished.status.peer) {
            // Keep the log until replication resumes or the transfer is retried.
            *until = Some(Instant::now() + LOG_RETENTION);
        }
    }
}

const RATE_WINDOW: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long the log is retained after a transfer. Replication normally resumes immediately.
const LOG_RETENTION: Duration = Duration::from_secs(5);

/// Bytes per second.
fn rate(bytes: u64, over: Duration) -> u64 {
    let millis = u64::try_from(over.as_millis()).unwrap_or(u64::MAX).max(1);
    bytes.saturating_mul(1000) / millis
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_reports_progress_and_retains_log() {
        let transfers = Arc::new(Transfers::default());
        let sending = transfers.begin(7, true);
        assert_eq!(transfers.needed(), None);
        sending.at(100, Some(90));
        sending.phase("comparing");
        sending.advance(1, 4, 512);
        let [status] = &transfers.all()[..] else {
            panic!("expected one transfer");
        };
        assert_eq!((status.percent, status.bytes, status.index), (25, 512, 100));
        assert_eq!(transfers.catch_up(), None);
        let receiving = transfers.begin(8, false);
        receiving.advance(3, 4, 1);
        assert_eq!(transfers.catch_up().map(|status| status.percent), Some(75));
        drop((sending, receiving));
        assert!(transfers.all().is_empty());
        assert_eq!(transfers.needed(), Some(90));
    }
}
