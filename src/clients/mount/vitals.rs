//! What the threads of one database tell the supervisor, and the right to write that it gives them.
//!
//! Good news is kept as a time, because a thread that hangs could not reset a flag.

use std::fmt::Display;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::fuse::warnings::EXCLUSIVE;
use wallaby_platform::processes;

/// Whether a transaction that begins now may commit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WriteRight {
    /// The transaction needs no lease, because the mount has no command.
    Always,
    /// The transaction may commit if the lease still has this epoch.
    Leased(u64),
    /// The transaction cannot commit, because the mount does not run its command.
    Standby,
}

/// The mutex is never held during a system call.
pub(crate) struct Vitals(Mutex<State>);

struct State {
    right: WriteRight,
    /// When the running command last opened the database.
    opened_at: Option<SystemTime>,
    is_in_use: bool,
    has_tables: bool,
    had_tables: bool,
    index: u64,
    /// When the engine last ran.
    alive_at: Instant,
    /// When a program could last have committed on the local copy.
    current_at: Instant,
    /// Why the copy is out of date, if that is known.
    staleness: Option<String>,
    /// The first and the last error of the cache since a commit was published.
    cache_errors: Option<(Instant, Failure)>,
    misuse: Option<Failure>,
    /// The last denial of the exclusive lock since a commit in this run of the command.
    denial: Option<Failure>,
}

struct Failure {
    at: Instant,
    cause: String,
}

impl Failure {
    fn now(cause: &dyn Display) -> Self {
        Self {
            at: Instant::now(),
            cause: cause.to_string(),
        }
    }

    fn within(&self, age: Duration) -> Option<String> {
        (self.at.elapsed() < age).then(|| self.cause.clone())
    }
}

impl Vitals {
    pub(crate) fn new(right: WriteRight) -> Self {
        Self(Mutex::new(State {
            right,
            opened_at: None,
            is_in_use: false,
            has_tables: false,
            had_tables: false,
            index: 0,
            alive_at: Instant::now(),
            current_at: Instant::now(),
            staleness: None,
            cache_errors: None,
            misuse: None,
            denial: None,
        }))
    }

    pub(crate) fn right(&self) -> WriteRight {
        self.0.lock().right
    }

    /// Begins or ends a run of the command. A run keeps its epoch, which fences it after a load.
    pub(crate) fn set_right(&self, right: WriteRight) {
        let mut state = self.0.lock();
        state.right = right;
        state.opened_at = None;
        state.denial = None;
        state
            .misuse
            .take_if(|misuse| misuse.at.elapsed() >= REPORTED_FOR);
    }

    /// The last commit that programs can read.
    pub(crate) fn index(&self) -> u64 {
        self.0.lock().index
    }

    pub(crate) fn has_tables(&self) -> bool {
        self.0.lock().has_tables
    }

    pub(crate) fn record_tables(&self, has_tables: bool) {
        let mut state = self.0.lock();
        state.has_tables = has_tables;
        state.had_tables |= has_tables;
    }

    /// Why a command that starts now would take the database for a new installation.
    pub(crate) fn loss(&self) -> Option<String> {
        let state = self.0.lock();
        (state.had_tables && !state.has_tables).then(|| EMPTIED.to_owned())
    }

    /// Records a round of the engine.
    pub(crate) fn record_progress(&self, index: u64, is_current: bool, staleness: Option<&String>) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.index, index) != index {
            state.cache_errors = None;
        }
        state.alive_at = Instant::now();
        if is_current {
            state.current_at = state.alive_at;
        }
        state.staleness = staleness.cloned();
    }

    /// Records that a process has opened the database with SQLite. An operator's shell does not
    /// count as the command, but a container does, because the command may be `docker run`.
    pub(crate) fn record_open(&self, process: u32) {
        if matches!(self.right(), WriteRight::Leased(_))
            && (processes::is_descendant(process, std::process::id())
                || processes::is_in_other_container(process))
        {
            self.0.lock().opened_at = Some(SystemTime::now());
        }
    }

    /// Records whether any program has the database open.
    pub(crate) fn record_use(&self, is_in_use: bool) {
        self.0.lock().is_in_use = is_in_use;
    }

    /// Whether the command has closed the database, and has not opened it after `time`.
    pub(crate) fn is_unused_since(&self, time: SystemTime) -> bool {
        let state = self.0.lock();
        !state.is_in_use
            && state
                .opened_at
                .is_none_or(|at| at < time + FILE_TIME_RESOLUTION)
    }

    pub(crate) fn record_cache_error(&self, error: &dyn Display) {
        let last = Failure::now(error);
        let errors = &mut self.0.lock().cache_errors;
        let earlier = errors
            .take()
            .filter(|(_, last)| last.at.elapsed() < 2 * REPORTED_FOR);
        *errors = Some((earlier.map_or(last.at, |(first, _)| first), last));
    }

    /// Records that a program cannot work with the files as it uses them.
    pub(crate) fn record_misuse(&self, cause: &dyn Display) {
        self.0.lock().misuse = Some(Failure::now(cause));
    }

    /// Records that a program has asked for a mode that the mount lacks. Some carry on without it.
    pub(crate) fn record_denial(&self) {
        self.0.lock().denial = Some(Failure::now(&EXCLUSIVE));
    }

    pub(crate) fn record_commit(&self) {
        self.0.lock().denial = None;
    }

    /// Why programs have recently got errors.
    pub(crate) fn failure(&self) -> Option<String> {
        let state = self.0.lock();
        let cache = state.cache_errors.as_ref().map(|(_, last)| last);
        let cache = cache.filter(|_| state.right != WriteRight::Standby);
        let has_command = matches!(state.right, WriteRight::Leased(_));
        cache
            .into_iter()
            .chain(state.denial.iter().filter(|_| has_command))
            .chain(&state.misuse)
            .find_map(|failure| failure.within(REPORTED_FOR))
    }

    /// Why the cache keeps failing. One error is not enough unless the disk `is_suspect`, because a
    /// transaction may merely have been too large.
    pub(crate) fn cache_fault(&self, is_suspect: bool) -> Option<String> {
        let state = self.0.lock();
        let (first, last) = state.cache_errors.as_ref()?;
        let cause = last.within(2 * PERSISTENT_AFTER)?;
        (is_suspect || last.at - *first >= PERSISTENT_AFTER).then_some(cause)
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.0.lock().alive_at.elapsed() >= HUNG_AFTER
    }

    /// Why no program could have committed for the last `time`.
    pub(crate) fn stall(&self, time: Duration) -> Option<String> {
        let state = self.0.lock();
        (state.current_at.elapsed() >= time).then(|| match &state.staleness {
            _ if state.alive_at.elapsed() >= time.min(HUNG_AFTER) => HUNG.to_owned(),
            Some(cause) => format!("its copy is out of date: {cause}"),
            None => "a program has an open transaction that cannot commit".to_owned(),
        })
    }

    /// Why the running command does not seem to keep its data in this database.
    pub(crate) fn disuse(&self) -> Option<String> {
        let state = self.0.lock();
        if state.opened_at.is_none() {
            let misuse = state.misuse.as_ref();
            let hint = misuse.map_or("it may be using another file", |misuse| &misuse.cause);
            return Some(format!("its command has not opened the database: {hint}"));
        }
        (!state.has_tables).then(|| NO_TABLES.to_owned())
    }
}

pub(crate) const HUNG: &str = "the disk of --cache does not respond";
const EMPTIED: &str = "its database had tables, and is now empty; restore the data";
const NO_TABLES: &str = "its command has created no table; if the application rejects an empty \
    database, stop the mount, delete the file, and run the application once without Wallaby";
/// The kernel dates files by a clock that lags by up to one tick.
const FILE_TIME_RESOLUTION: Duration = Duration::from_millis(10);
const REPORTED_FOR: Duration = Duration::from_secs(30);
const PERSISTENT_AFTER: Duration = Duration::from_secs(3);
const HUNG_AFTER: Duration = Duration::from_secs(3);
