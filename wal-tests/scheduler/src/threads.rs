//! A deterministic scheduler that runs one thread at a time on a virtual clock.
//!
//! A simulated thread is a real thread that runs only during its turn. When it would block,
//! `system` calls into this module, which passes the turn to a randomly chosen ready thread. If no
//! thread is ready, the clock advances to the earliest deadline. The order and time of every event
//! therefore depend only on the seed.
//!
//! ```text
//!            turn                    waits (futex, epoll, sleep, join)
//!   Ready ----------> Running -------------------------------------> Waiting
//!     ^                                                                 |
//!     +---------------------- woken, or deadline reached ---------------+
//! ```
//!
//! Each thread belongs to a group, which it inherits from the thread that spawned it. Each
//! incarnation of a node is one group. A *frozen* group never runs again, as after `kill -9`. A
//! *paused* group does not run until it is resumed, as after SIGSTOP.
//!
//! A thread must not block in a way that bypasses this module, for example on a C mutex that a
//! waiting thread holds. Such a run hangs until a watchdog ends it.

use std::cell::{Cell, UnsafeCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::process::ExitCode;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::system;
use crate::random::Random;

/// A simulated thread. It is never freed, because a frozen thread keeps referring to it.
pub(super) struct Thread {
    number: u32,
    pub(super) handle: Cell<libc::pthread_t>,
    group: Cell<u32>,
    state: Cell<State>,
    /// Whether the last wait reached its deadline.
    timed_out: Cell<bool>,
    /// A futex word that is 1 from when the thread is given the turn until the thread wakes up.
    turn: AtomicU32,
}

// SAFETY: only the thread that has the turn accesses the cells, and turns are passed through `turn`
// with release and acquire ordering.
#[allow(unsafe_code)]
unsafe impl Sync for Thread {}

#[derive(Clone, Copy, Debug)]
enum State {
    Ready,
    Running,
    Waiting { on: WaitOn, until: u64, number: u64 },
}

/// The event that a thread waits for, besides its deadline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum WaitOn {
    /// A wakeup of the futex at this address.
    Address(usize),
    /// Readiness of this epoll descriptor.
    Descriptor(c_int),
    /// The exit of this thread.
    End(u32),
    /// Only the deadline.
    Clock,
}

/// The scheduler state, accessed only by the thread that has the turn.
struct World {
    threads: Vec<&'static Thread>,
    ready: Vec<&'static Thread>,
    /// Nanoseconds since the start of the simulation.
    now: u64,
    /// Chooses the next thread and the duration of syncs.
    random: Random,
    /// The source of the bytes that `getrandom` returns.
    entropy: Random,
    started: u32,
    waits: u64,
    paused: BTreeSet<u32>,
    aborted: Vec<u32>,
    /// The speed of each group's disk, if it was ever set.
    disks: BTreeMap<u32, DiskSpeed>,
}

struct WorldCell(UnsafeCell<Option<World>>);

// SAFETY: the cell is written once before the first turn, and then accessed only by the thread that
// has the turn.
#[allow(unsafe_code)]
unsafe impl Sync for WorldCell {}

static WORLD: WorldCell = WorldCell(UnsafeCell::new(None));

thread_local! {
    static CURRENT: Cell<*const Thread> = const { Cell::new(ptr::null()) };
}

/// Returns the calling thread if it is simulated, in which case it has the turn.
pub(super) fn current() -> Option<&'static Thread> {
    let current = CURRENT.get();
    // SAFETY: threads are never freed.
    #[allow(unsafe_code)]
    unsafe {
        current.as_ref()
    }
}

/// Calls `look` with the scheduler state. `look` must not block.
fn world<T>(look: impl FnOnce(&mut World) -> T) -> T {
    // SAFETY: the caller is a simulated thread that has the turn, and `look` does not re-enter.
    #[allow(unsafe_code)]
    let world = unsafe { &mut *WORLD.0.get() };
    look(world.as_mut().expect("the simulation has not started"))
}

/// Runs `root` as the first simulated thread, in group 0. Exits the process with status 0 if `root`
/// succeeds and 1 otherwise.
pub fn run(seed: u64, root: impl FnOnce() -> ExitCode + Send + 'static) -> ! {
    let first = std::thread::Builder::new().name("world".to_owned());
    let first = first.spawn(move || {
        begin(seed);
        let code = root();
        // Exit without joining the other threads.
        std::process::exit(i32::from(code != ExitCode::SUCCESS));
    });
    let joined = first.expect("failed to spawn a thread").join();
    unreachable!("the first thread ends the process: {joined:?}");
}

fn begin(seed: u64) {
    let mut random = Random::new(seed);
    let entropy = random.fork();
    // SAFETY: no other thread is simulated yet.
    #[allow(unsafe_code)]
    unsafe {
        *WORLD.0.get() = Some(World {
            threads: Vec::new(),
            ready: Vec::new(),
            now: 0,
            random,
            entropy,
            started: 0,
            waits: 0,
            paused: BTreeSet::new(),
            aborted: Vec::new(),
            disks: BTreeMap::new(),
        });
    }
    system::prepare();
    let first = world(|world| world.add(0));
    world(|world| world.ready.clear());
    first.state.set(State::Running);
    CURRENT.set(first);
}

impl World {
    fn add(&mut self, group: u32) -> &'static Thread {
        self.started += 1;
        let thread: &'static Thread = Box::leak(Box::new(Thread {
            number: self.started,
            handle: Cell::new(0),
            group: Cell::new(group),
            state: Cell::new(State::Ready),
            timed_out: Cell::new(false),
            turn: AtomicU32::new(0),
        }));
        self.threads.push(thread);
        self.ready.push(thread);
        thread
    }

    fn remove(&mut self, gone: impl Fn(&Thread) -> bool) {
        self.threads.retain(|thread| !gone(thread));
        self.ready.retain(|thread| !gone(thread));
    }

    fn wake(&mut self, thread: &'static Thread, timed_out: bool) {
        thread.timed_out.set(timed_out);
        thread.state.set(State::Ready);
        self.ready.push(thread);
    }

    fn may_run(&self, thread: &Thread) -> bool {
        self.paused.is_empty() || !self.paused.contains(&thread.group.get())
    }

    /// Chooses the next thread to run. Returns `None` on deadlock.
    fn next(&mut self) -> Option<&'static Thread> {
        loop {
            let can: Vec<usize> = (0..self.ready.len())
                .filter(|&index| self.may_run(self.ready[index]))
                .collect();
            if !can.is_empty() {
                let drawn = can[self.random.below(can.len())];
                // Every turn advances the clock.
                self.now += TURN_NANOS;
                return Some(self.ready.remove(drawn));
            }
            if !self.wake_descriptors() && !self.advance() {
                return None;
            }
        }
    }

    /// Wakes the threads whose descriptors are ready, and returns whether there were any.
    fn wake_descriptors(&mut self) -> bool {
        let mut waiting = Vec::new();
        let mut descriptors = Vec::new();
        for &thread in &self.threads {
            if let State::Waiting { on, .. } = thread.state.get()
                && let WaitOn::Descriptor(fd) = on
                && self.may_run(thread)
            {
                waiting.push(thread);
                descriptors.push(fd);
            }
        }
        let is_ready = system::poll_ready(&descriptors);
        let mut any = false;
        for (thread, is_ready) in waiting.into_iter().zip(is_ready) {
            if is_ready {
                self.wake(thread, false);
                any = true;
            }
        }
        if any {
            self.now += ARRIVAL_NANOS;
        }
        any
    }

    /// Advances the clock to the earliest deadline. Returns `false` if there is none.
    fn advance(&mut self) -> bool {
        let moment = |world: &Self, thread: &Thread| match thread.state.get() {
            State::Waiting { until, number, .. } if until < u64::MAX && world.may_run(thread) => {
                Some((until, number))
            }
            _ => None,
        };
        let moments = self.threads.iter();
        let Some((next, _)) = moments.filter_map(|thread| moment(self, thread)).min() else {
            return false;
        };
        self.now = self.now.max(next);
        let mut due: Vec<_> = self
            .threads
            .iter()
            .filter_map(|&thread| moment(self, thread).map(|moment| (moment, thread)))
            .filter(|((until, _), _)| *until <= self.now)
            .collect();
        due.sort_by_key(|(moment, _)| *moment);
        for (_, thread) in due {
            self.wake(thread, true);
        }
        true
    }
}

/// Passes the turn to the next thread. If `me` is given, returns when `me` has the turn again.
fn pass(me: Option<&'static Thread>) {
    let Some(next) = world(World::next) else {
        report_deadlock();
    };
    next.state.set(State::Running);
    if me.is_some_and(|me| ptr::eq(me, next)) {
        return;
    }
    next.turn.store(1, Ordering::Release);
    system::wake_for_turn(&next.turn);
    if let Some(me) = me {
        me.take_turn();
    }
}

/// Waits for an event or the deadline `until`. Returns `true` if the deadline was reached.
pub(super) fn wait(on: WaitOn, until: u64) -> bool {
    let me = current().expect("only simulated threads wait here");
    world(|world| {
        world.waits += 1;
        let number = world.waits;
        me.state.set(State::Waiting { on, until, number });
    });
    pass(Some(me));
    me.timed_out.get()
}

/// Lets other ready threads run.
pub(super) fn yield_turn() {
    let me = current().expect("only simulated threads yield here");
    world(|world| world.wake(me, false));
    pass(Some(me));
}

/// Wakes up to `count` waiters of a futex in FIFO order, and returns their number.
pub(super) fn wake(address: usize, count: usize) -> usize {
    world(|world| {
        let mut waiting: Vec<_> = world
            .threads
            .iter()
            .filter_map(|&thread| match thread.state.get() {
                State::Waiting { on, number, .. } if on == WaitOn::Address(address) => {
                    Some((number, thread))
                }
                _ => None,
            })
            .collect();
        waiting.sort_by_key(|(number, _)| *number);
        waiting.truncate(count);
        for (_, thread) in &waiting {
            world.wake(thread, false);
        }
        waiting.len()
    })
}

/// Registers a thread that the caller is about to spawn.
pub(super) fn add() -> &'static Thread {
    let group = current().map_or(0, |me| me.group.get());
    world(|world| world.add(group))
}

/// Unregisters a thread that could not be spawned.
pub(super) fn forget(thread: &'static Thread) {
    world(|world| world.remove(|other| ptr::eq(other, thread)));
}

impl Thread {
    /// Waits for the thread's first turn. A new thread calls this first.
    pub(super) fn start(&'static self) {
        self.take_turn();
        CURRENT.set(self);
    }

    /// Unregisters the thread and wakes its joiners. An exiting thread calls this last.
    pub(super) fn end(&'static self) {
        world(|world| {
            world.remove(|other| ptr::eq(other, self));
            let end = WaitOn::End(self.number);
            for thread in world.threads.clone() {
                if matches!(thread.state.get(), State::Waiting { on, .. } if on == end) {
                    world.wake(thread, false);
                }
            }
        });
        yield_forever();
    }

    fn take_turn(&self) {
        while self.turn.swap(0, Ordering::Acquire) == 0 {
            system::sleep_until_turn(&self.turn);
        }
    }
}

/// Passes the turn to the next thread and leaves the simulation.
fn yield_forever() {
    let Some(next) = world(World::next) else {
        report_deadlock();
    };
    next.state.set(State::Running);
    CURRENT.set(ptr::null());
    next.turn.store(1, Ordering::Release);
    system::wake_for_turn(&next.turn);
}

/// Waits for another thread to exit, if that thread is simulated and still registered.
pub(super) fn wait_for_end(handle: libc::pthread_t) {
    let number = world(|world| {
        let found = world.threads.iter();
        let mut found = found.filter(|thread| thread.handle.get() == handle);
        found.next().map(|thread| thread.number)
    });
    if let Some(number) = number {
        wait(WaitOn::End(number), u64::MAX);
    }
}

/// Nanoseconds since the start of the simulation. Each call advances the clock slightly.
pub(super) fn now() -> u64 {
    world(|world| {
        world.now += CLOCK_READ_NANOS;
        world.now
    })
}

/// Fills `bytes` with seeded random data.
pub(super) fn fill(bytes: &mut [u8]) {
    world(|world| {
        for chunk in bytes.chunks_mut(8) {
            let drawn = world.entropy.bits().to_le_bytes();
            chunk.copy_from_slice(&drawn[..chunk.len()]);
        }
    });
}

/// Waits for the duration of a file sync. Most syncs take less than a millisecond, a few take much
/// longer, and on a slow disk all do.
pub fn sync() {
    let me = current().expect("only simulated threads sync here");
    wait_while(|speed| matches!(speed, DiskSpeed::SyncsHang | DiskSpeed::Hangs));
    let until = world(|world| {
        let speed = world.disks.get(&me.group.get()).copied();
        if let Some(DiskSpeed::Delayed(delay)) = speed {
            return world.now + u64::try_from(delay.as_nanos()).expect("a delay is short");
        }
        let micros = match world.random.number_below(100) {
            _ if speed == Some(DiskSpeed::Slow) => 5_000 + world.random.number_below(50_000),
            _ if speed == Some(DiskSpeed::Crawls) => world.random.number_below(4_000_000),
            0 => 2_000 + world.random.number_below(20_000),
            _ => 50 + world.random.number_below(500),
        };
        world.now + micros * 1000
    });
    wait(WaitOn::Clock, until);
}

/// Waits until the calling thread's disk accepts a write.
pub(super) fn write() {
    wait_while(|speed| matches!(speed, DiskSpeed::WritesHang | DiskSpeed::Hangs));
}

fn wait_while(hangs: fn(DiskSpeed) -> bool) {
    let Some(me) = current() else { return };
    while world(|world| world.disks.get(&me.group.get()).copied()).is_some_and(hangs) {
        wait(WaitOn::Clock, now() + 50_000_000);
    }
}

/// Terminates the calling thread's group, like a process abort. Returns only in group 0.
pub(super) fn abort() {
    let me = current().expect("only simulated threads abort here");
    let group = me.group.get();
    if group == 0 {
        return;
    }
    world(|world| {
        world.aborted.push(group);
        world.remove(|thread| thread.group.get() == group);
    });
    yield_forever();
    loop {
        me.take_turn();
    }
}

/// Moves the calling thread to another group.
pub fn enter(group: u32) {
    let me = current().expect("only simulated threads have a group");
    me.group.set(group);
}

/// Runs `task` as a member of `group`, so that the threads it spawns belong to that group. Outside
/// a simulation, simply runs `task`.
pub fn within<T>(group: u32, task: impl FnOnce() -> T) -> T {
    let Some(me) = current() else { return task() };
    let before = me.group.replace(group);
    let done = task();
    me.group.set(before);
    done
}

/// Stops all threads of the group permanently.
pub fn freeze(group: u32) {
    world(|world| {
        world.remove(|thread| thread.group.get() == group);
        world.paused.remove(&group);
    });
}

/// Stops all threads of the group until [`resume`].
pub fn pause(group: u32) {
    world(|world| world.paused.insert(group));
}

/// Resumes a paused group.
pub fn resume(group: u32) {
    world(|world| world.paused.remove(&group));
}

/// How a disk responds.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum DiskSpeed {
    /// Most syncs take less than a millisecond.
    #[default]
    Fast,
    /// Syncs take tens of milliseconds.
    Slow,
    /// Syncs take up to four seconds.
    Crawls,
    /// Each sync takes this long.
    Delayed(Duration),
    /// Syncs do not return.
    SyncsHang,
    /// Positional writes do not return, except those to the Raft log.
    WritesHang,
    /// Neither do.
    Hangs,
}

/// Sets the speed of the group's disk.
pub fn set_disk_speed(group: u32, speed: DiskSpeed) {
    world(|world| world.disks.insert(group, speed));
}

/// The speed of the group's disk.
#[must_use]
pub fn disk_speed(group: u32) -> DiskSpeed {
    world(|world| world.disks.get(&group).copied().unwrap_or_default())
}

/// Returns whether the group has aborted.
#[must_use]
pub fn has_aborted(group: u32) -> bool {
    world(|world| world.aborted.contains(&group))
}

/// The simulated time since the start.
#[must_use]
pub fn elapsed() -> Duration {
    world(|world| Duration::from_nanos(world.now))
}

/// The total number of waits by all threads.
#[must_use]
pub fn waits() -> u64 {
    world(|world| world.waits)
}

/// Prints the state of every thread and exits. Called when all threads wait without a deadline.
fn report_deadlock() -> ! {
    world(|world| {
        eprintln!("deadlock at {:?}:", Duration::from_nanos(world.now));
        for thread in &world.threads {
            let (group, state) = (thread.group.get(), thread.state.get());
            eprintln!("thread {} of group {group}: {state:?}", thread.number);
        }
    });
    std::process::exit(3);
}

/// The minimum simulated duration of a turn.
const TURN_NANOS: u64 = 1000;
/// The latency of noticing data on a real socket. Without it, nodes that keep dialing and rejecting
/// each other would loop forever while the clock stands still.
const ARRIVAL_NANOS: u64 = 20_000;
/// The cost of reading the clock, so that a loop that only polls the clock reaches its deadline.
const CLOCK_READ_NANOS: u64 = 40;
