//! Congestion control: CUBIC, replaced by BBR on a long path that loses packets.
//!
//! CUBIC takes every loss for congestion and needs many round trips to recover. At a round trip of
//! 300 ms with 1% loss it sends about 60 KB/s, too little for a follower to catch up. BBR measures
//! the bandwidth instead. quinn marks its BBR as experimental, so local networks never use it.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{BbrConfig, Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

/// Creates the controller of each connection.
pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let current = Arc::new(CubicConfig::default()).build(now, mtu);
        Box::new(Switching {
            current,
            is_bbr: false,
            mtu,
            rtt_min: Duration::ZERO,
        })
    }
}

struct Switching {
    current: Box<dyn Controller>,
    is_bbr: bool,
    mtu: u16,
    /// Zero before the first acknowledgement.
    rtt_min: Duration,
}

impl Controller for Switching {
    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        if !self.is_bbr && self.rtt_min >= LONG_PATH_RTT {
            self.current = Arc::new(BbrConfig::default()).build(now, self.mtu);
            self.is_bbr = true;
        } else {
            self.current
                .on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_idle: bool,
        rtt: &RttEstimator,
    ) {
        self.rtt_min = rtt.min();
        self.current.on_ack(now, sent, bytes, is_idle, rtt);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.current.on_mtu_update(mtu);
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.current.on_sent(now, bytes, last_packet);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, is_idle: bool, largest: Option<u64>) {
        self.current.on_end_acks(now, in_flight, is_idle, largest);
    }

    fn window(&self) -> u64 {
        self.current.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.current.metrics()
    }

    fn initial_window(&self) -> u64 {
        self.current.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            current: self.current.clone_box(),
            ..*self
        })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Longer than any path within one region.
const LONG_PATH_RTT: Duration = Duration::from_millis(10);
