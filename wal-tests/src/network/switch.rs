//! A software Ethernet switch. One thread forwards frames between TAP devices and applies the
//! conditions of each link.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tappers::Tap;

use super::conditions::LinkConditions;
use super::frame;
use crate::seed::Random;

/// A running switch, which stops on drop.
pub(super) struct Switch {
    shared: Arc<SwitchState>,
    thread: Option<JoinHandle<()>>,
}

/// Frame counters of the switch.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counts {
    /// Frames delivered, including duplicates.
    pub carried: usize,
    /// Frames dropped by a cut link, random loss or a full queue.
    pub lost: usize,
    /// Frames duplicated.
    pub duplicated: usize,
    /// Frames delayed to cause reordering.
    pub reordered: usize,
    /// Frames with a flipped bit.
    pub corrupted: usize,
}

struct SwitchState {
    state: Mutex<State>,
    stop: AtomicBool,
    /// The number of loop iterations in which nothing was read and no frame was scheduled.
    idle_rounds: AtomicU64,
}

struct State {
    /// Indexed by source port, then by destination port.
    link_conditions: Vec<Vec<LinkConditions>>,
    counts: Counts,
}

/// The private state of the switch thread.
struct Forwarder {
    shared: Arc<SwitchState>,
    devices: Vec<Tap>,
    subnet: u8,
    random: Random,
    /// Scheduled frames, ordered by due time and then by arrival.
    waiting: BinaryHeap<Reverse<Frame>>,
    held: Vec<Vec<VecDeque<Vec<u8>>>>,
    /// The time at which each rate-limited link finishes sending its queue.
    busy_until: Vec<Vec<Instant>>,
    frames: u64,
}

#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Frame {
    due: Instant,
    number: u64,
    to: usize,
    bytes: Vec<u8>,
}

impl Switch {
    /// Starts a switch between the devices, with all links open.
    pub(super) fn start(devices: Vec<Tap>, subnet: u8, seed: u64) -> Self {
        let ports = devices.len();
        let shared = Arc::new(SwitchState {
            state: Mutex::new(State {
                link_conditions: vec![vec![LinkConditions::OPEN; ports]; ports],
                counts: Counts::default(),
            }),
            stop: AtomicBool::new(false),
            idle_rounds: AtomicU64::new(0),
        });
        let forwarder = Forwarder {
            shared: Arc::clone(&shared),
            devices,
            subnet,
            random: Random::new(seed),
            waiting: BinaryHeap::new(),
            held: vec![vec![VecDeque::new(); ports]; ports],
            busy_until: vec![vec![Instant::now(); ports]; ports],
            frames: 0,
        };
        let thread = std::thread::Builder::new().name("switch".to_owned());
        let thread = thread
            .spawn(move || forwarder.run())
            .expect("failed to spawn a thread");
        Self {
            shared,
            thread: Some(thread),
        }
    }

    pub(super) fn set(&self, from: usize, to: usize, conditions: LinkConditions) {
        self.shared.lock().link_conditions[from][to] = conditions;
    }

    pub(super) fn counts(&self) -> Counts {
        self.shared.lock().counts
    }

    pub(super) fn wait_idle(&self) {
        let rounds = || self.shared.idle_rounds.load(Ordering::SeqCst);
        // The current iteration may have polled the devices before this call.
        let wanted = rounds() + 2;
        while rounds() < wanted {
            std::thread::sleep(PAUSE_MAX);
        }
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, a second panic would hide its message.
            let _ = thread.join();
        }
    }
}

impl SwitchState {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Forwarder {
    fn run(mut self) {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        while !self.shared.stop.load(Ordering::Relaxed) {
            self.wait();
            let mut has_read = false;
            for from in 0..self.devices.len() {
                // Bound the reads per device, so that no device starves the others.
                for _ in 0..BATCH {
                    // Either no frame is ready, or the device was deleted with its namespace.
                    let Ok(length) = self.devices[from].recv(&mut buffer) else {
                        break;
                    };
                    has_read = true;
                    if let Some(to) = frame::destination(&buffer[..length], self.subnet)
                        && to < self.devices.len()
                    {
                        self.take(from, to, buffer[..length].to_vec());
                    }
                }
            }
            self.release_held();
            self.deliver_due();
            if !has_read && self.waiting.is_empty() {
                self.shared.idle_rounds.fetch_add(1, Ordering::SeqCst);
            }
        }
    }

    /// Waits until a device is readable or a scheduled frame is due.
    fn wait(&self) {
        let due = self.waiting.peek().map(|Reverse(frame)| frame.due);
        let now = Instant::now();
        let pause = due.map_or(PAUSE_MAX, |due| due.saturating_duration_since(now));
        let pause =
            Timespec::try_from(pause.min(PAUSE_MAX)).expect("the poll timeout fits a timespec");
        let mut poll_fds: Vec<_> = self
            .devices
            .iter()
            .map(|device| PollFd::new(device, PollFlags::IN))
            .collect();
        // The main loop handles interruptions and deleted devices.
        let _ = poll(&mut poll_fds, Some(&pause));
    }

    /// Delivers, schedules, holds or drops a frame according to the link conditions.
    fn take(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.lock();
        let conditions = state.link_conditions[from][to];
        if conditions == LinkConditions::OPEN && self.held[from][to].is_empty() {
            // Fast path: the frame needs no buffering.
            let sent = self.devices[to].send(&bytes).is_ok();
            state.counts.carried += usize::from(sent);
            state.counts.lost += usize::from(!sent);
            return;
        }
        if conditions.cut || self.chance(conditions.loss) {
            state.counts.lost += 1;
        } else if conditions.hold {
            let held = &mut self.held[from][to];
            held.push_back(bytes);
            if held.len() > HELD_MAX {
                held.pop_front();
                state.counts.lost += 1;
            }
        } else {
            self.send_late(from, to, conditions, bytes, &mut state.counts);
        }
    }

    /// Schedules a frame for delayed delivery.
    fn send_late(
        &mut self,
        from: usize,
        to: usize,
        conditions: LinkConditions,
        mut bytes: Vec<u8>,
        counts: &mut Counts,
    ) {
        let now = Instant::now();
        let mut due = now + conditions.delay;
        if !conditions.jitter.is_zero() {
            let share = u32::try_from(self.random.below(1000)).expect("the value is below 1000");
            due += conditions.jitter * share / 1000;
        }
        if let Some(rate) = conditions.bytes_per_second {
            let begin = self.busy_until[from][to].max(now);
            if begin > now + QUEUE_TIME_MAX {
                counts.lost += 1;
                return;
            }
            let nanos = bytes.len() as u64 * 1_000_000_000 / u64::from(rate.max(1));
            let end = begin + Duration::from_nanos(nanos);
            self.busy_until[from][to] = end;
            due += end - now;
        }
        if self.chance(conditions.reorder) {
            counts.reordered += 1;
            due += OVERTAKEN_BY;
        }
        if self.chance(conditions.corrupt) {
            counts.corrupted += 1;
            frame::corrupt(&mut bytes, &mut self.random);
        }
        if self.chance(conditions.duplicate) {
            counts.duplicated += 1;
            self.push(due, to, bytes.clone());
        }
        self.push(due, to, bytes);
    }

    fn push(&mut self, due: Instant, to: usize, bytes: Vec<u8>) {
        self.frames += 1;
        self.waiting.push(Reverse(Frame {
            due,
            number: self.frames,
            to,
            bytes,
        }));
    }

    /// Forwards the frames of links that are no longer held. A cut link drops its held frames.
    fn release_held(&mut self) {
        for from in 0..self.devices.len() {
            for to in 0..self.devices.len() {
                if self.held[from][to].is_empty() {
                    continue;
                }
                let conditions = self.shared.lock().link_conditions[from][to];
                if !conditions.hold || conditions.cut {
                    for bytes in std::mem::take(&mut self.held[from][to]) {
                        self.take(from, to, bytes);
                    }
                }
            }
        }
    }

    fn deliver_due(&mut self) {
        let now = Instant::now();
        while let Some(Reverse(frame)) = self.waiting.peek()
            && frame.due <= now
        {
            let Some(Reverse(frame)) = self.waiting.pop() else {
                break;
            };
            let sent = self.devices[frame.to].send(&frame.bytes).is_ok();
            let mut state = self.shared.lock();
            state.counts.carried += usize::from(sent);
            state.counts.lost += usize::from(!sent);
        }
    }

    fn chance(&mut self, percent: u8) -> bool {
        percent > 0 && self.random.chance(u64::from(percent))
    }
}

/// Larger than the largest frame at the default MTU (1514 bytes).
const FRAME_BYTES_MAX: usize = 2048;

/// The maximum number of frames read from one device per iteration.
const BATCH: usize = 64;

/// The poll timeout, which bounds how long a change of conditions goes unnoticed.
const PAUSE_MAX: Duration = Duration::from_millis(5);

/// The extra delay of a reordered frame.
const OVERTAKEN_BY: Duration = Duration::from_millis(10);

/// The maximum queueing delay of a rate-limited link.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(500);

/// The maximum number of frames queued on a held link.
const HELD_MAX: usize = 4096;
