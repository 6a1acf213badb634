//! What a client's statement may do, and for how long. One guard per connection, installed once
//! (setting an authorizer expires every prepared statement); its mode is switched by a flag.
//!
//! Statements are compiled again after a change of the schema and come past the authorizer again,
//! so the mode has to be right when a statement *runs*, not only when it is prepared. That
//! holds for our own control statements too.

use std::collections::BTreeSet;
use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::ffi;

use super::functions;
use super::interest::Interest;
use super::pragmas::{self, ForeignKeysPragma, Treatment};

/// Why a COMMIT or ROLLBACK without a BEGIN in the same request is refused.
pub(crate) const SPANNING: &str = "explicit transactions cannot span requests: send BEGIN and \
     COMMIT within one request, or use the `transaction` parameter";

/// The answer to a write on a connection that only reads, in rqlite's words.
pub(crate) const WRITE_IN_QUERY: &str = "attempt to change database via query operation";

/// On whose behalf the connection is working.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Mode {
    /// Our own statements: everything is allowed.
    Server = 0,
    /// A client's VACUUM, which attaches a nameless database to copy into.
    Vacuum = 1,
    /// A client that may write.
    Write = 2,
    /// A client that may only read.
    Read = 3,
}

/// One thing that a statement wants to do, as SQLite asks about it (`sqlite3_set_authorizer`).
pub(crate) struct Action<'a> {
    /// The action code.
    pub(crate) code: c_int,
    /// The first argument; its meaning depends on the code.
    pub(crate) first: Option<&'a [u8]>,
    /// The second argument.
    pub(crate) second: Option<&'a [u8]>,
    /// The schema: `main`, `temp`, ...
    pub(crate) database: Option<&'a [u8]>,
}

/// What the authorizer answers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Permit {
    /// The statement may do it.
    Allow,
    /// The statement does not compile.
    Deny,
    /// The statement compiles, and leaves this out.
    Ignore,
}

/// What SAVEPOINT, RELEASE and ROLLBACK TO are about, with the name of the savepoint.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum SavepointAction {
    /// SAVEPOINT.
    Open(String),
    /// RELEASE.
    Release(String),
    /// ROLLBACK TO.
    RollBackTo(String),
}

/// The times of the statement that runs.
#[derive(Clone, Copy, Debug, Default)]
struct Clock {
    started: Option<Instant>,
    deadline: Option<Instant>,
}

/// Judges every action of a connection, and ends statements that run too long.
#[derive(Debug)]
pub(crate) struct Guard {
    mode: AtomicU8,
    refusal: Mutex<Option<String>>,
    savepoint: Mutex<Option<SavepointAction>>,
    foreign_keys_asked: Mutex<Option<ForeignKeysPragma>>,
    /// What takes back the pragmas that hold to the end of the request.
    lasting: Mutex<Vec<&'static str>>,
    /// Whether a statement is running, and not only being compiled.
    is_running: AtomicBool,
    databases_asked: AtomicBool,
    compares_polygons: AtomicBool,
    calls_functions: AtomicBool,
    is_change: AtomicBool,
    clock: Mutex<Clock>,
    expired: AtomicBool,
    cancelled: Arc<AtomicBool>,
    /// Of the request that runs; without one, somebody always waits.
    interest: Mutex<Option<Interest>>,
    /// After this time a statement lowers the priority of its thread.
    give_way_after: Mutex<Option<Duration>>,
    has_given_way: AtomicBool,
    /// From then on statements are given up.
    give_up_at: Mutex<Option<Instant>>,
    has_given_up: AtomicBool,
    /// During a load: the tables that its statements write, in lower case.
    written_tables: Mutex<Option<BTreeSet<String>>>,
}

impl Guard {
    /// Setting `cancelled` ends whatever runs.
    pub(crate) fn new(cancelled: Arc<AtomicBool>) -> Arc<Self> {
        Arc::new(Self {
            mode: AtomicU8::new(Mode::Server as u8),
            refusal: Mutex::new(None),
            savepoint: Mutex::new(None),
            foreign_keys_asked: Mutex::new(None),
            lasting: Mutex::default(),
            is_running: AtomicBool::new(false),
            databases_asked: AtomicBool::new(false),
            compares_polygons: AtomicBool::new(false),
            calls_functions: AtomicBool::new(false),
            is_change: AtomicBool::new(false),
            clock: Mutex::default(),
            expired: AtomicBool::new(false),
            cancelled,
            interest: Mutex::new(None),
            give_way_after: Mutex::new(None),
            has_given_way: AtomicBool::new(false),
            give_up_at: Mutex::new(None),
            has_given_up: AtomicBool::new(false),
            written_tables: Mutex::new(None),
        })
    }

    /// Sets on whose behalf the next statements are prepared.
    pub(crate) fn set_mode(&self, mode: Mode) {
        self.mode.store(mode as u8, Ordering::Relaxed);
        self.is_running.store(false, Ordering::Relaxed);
        self.databases_asked.store(false, Ordering::Relaxed);
        self.compares_polygons.store(false, Ordering::Relaxed);
        self.calls_functions.store(false, Ordering::Relaxed);
        self.is_change.store(false, Ordering::Relaxed);
    }

    /// Sets on whose behalf the next statement runs.
    pub(crate) fn set_running(&self, mode: Mode) {
        self.set_mode(mode);
        self.is_running.store(true, Ordering::Relaxed);
    }

    fn mode(&self) -> Mode {
        match self.mode.load(Ordering::Relaxed) {
            0 => Mode::Server,
            1 => Mode::Vacuum,
            2 => Mode::Write,
            _ => Mode::Read,
        }
    }

    /// Sets whose interest keeps the next statements running; `None`: they run whoever waits.
    pub(crate) fn watch(&self, interest: Option<&Interest>) {
        if let Some(interest) = interest {
            interest.begin();
        }
        *self.interest.lock() = interest.cloned();
    }

    /// Whether nobody waits any more for the request that runs.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.interest.lock().as_ref().is_some_and(Interest::is_lost)
    }

    /// Starts the clock for one statement and forgets what was refused before.
    pub(crate) fn start(&self, time_max: Option<Duration>) {
        let now = Instant::now();
        *self.clock.lock() = Clock {
            started: Some(now),
            deadline: time_max.and_then(|time_max| now.checked_add(time_max)),
        };
        self.expired.store(false, Ordering::Relaxed);
        *self.refusal.lock() = None;
        *self.foreign_keys_asked.lock() = None;
    }

    /// Stops the clock, so that our own statements are not interrupted.
    pub(crate) fn stop(&self) {
        *self.clock.lock() = Clock::default();
    }

    /// Whether the clock ran out since [`Self::start`].
    pub(crate) fn has_expired(&self) -> bool {
        self.expired.load(Ordering::Relaxed)
    }

    /// Why something was refused since [`Self::start`], if it was.
    pub(crate) fn take_refusal(&self) -> Option<String> {
        self.refusal.lock().take()
    }

    /// Which savepoint the statement is about that was compiled last, if it is about one.
    pub(crate) fn take_savepoint(&self) -> Option<SavepointAction> {
        self.savepoint.lock().take()
    }

    /// What the statement that was compiled last sets `PRAGMA foreign_keys` to, if it does.
    pub(crate) fn take_foreign_keys_asked(&self) -> Option<ForeignKeysPragma> {
        self.foreign_keys_asked.lock().take()
    }

    /// What takes back the pragmas that were compiled since this was asked last.
    pub(crate) fn take_lasting(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.lasting.lock())
    }

    /// Whether the statement that was compiled last is a `PRAGMA database_list`, which is left out.
    pub(crate) fn has_left_out_databases(&self) -> bool {
        self.databases_asked.load(Ordering::Relaxed)
    }

    /// Whether the statement that was compiled last calls a function that compares polygons.
    pub(crate) fn compares_polygons(&self) -> bool {
        self.compares_polygons.load(Ordering::Relaxed)
    }

    /// Whether it is a pragma that changes the database.
    pub(crate) fn is_change(&self) -> bool {
        self.is_change.load(Ordering::Relaxed)
    }

    /// Whether it calls functions whose time grows with the length of a value.
    pub(crate) fn calls_functions(&self) -> bool {
        self.calls_functions.load(Ordering::Relaxed)
    }

    /// The progress handler: whether to end the running statement.
    pub(crate) fn interrupts(&self) -> bool {
        let mode = self.mode();
        if mode == Mode::Server {
            return false;
        }
        let clock = *self.clock.lock();
        let now = Instant::now();
        match *self.give_up_at.lock() {
            // Its thread has other work soon, maybe of others, and would be slow for good.
            Some(at) => {
                if now >= at {
                    self.has_given_up.store(true, Ordering::Relaxed);
                }
            }
            None => self.give_way_if_slow(clock.started, now),
        }
        let expired = clock.deadline.is_some_and(|deadline| now >= deadline);
        if expired {
            self.expired.store(true, Ordering::Relaxed);
        }
        expired
            || self.has_given_up.load(Ordering::Relaxed)
            || self.cancelled.load(Ordering::Relaxed)
            || self.is_abandoned()
    }

    /// Has statements given up that run at this time or later; says whether one was, of those
    /// before this call.
    pub(crate) fn give_up_at(&self, time: Option<Instant>) -> bool {
        *self.give_up_at.lock() = time;
        self.has_given_up.swap(false, Ordering::Relaxed)
    }

    /// Has a statement that runs for longer than this, and is not given up at some time, lower the
    /// priority of its thread.
    pub(crate) fn give_way_after(&self, time: Duration) {
        *self.give_way_after.lock() = Some(time);
    }

    /// Whether one did. The thread then should not go on to other statements.
    pub(crate) fn has_given_way(&self) -> bool {
        self.has_given_way.load(Ordering::Relaxed)
    }

    fn give_way_if_slow(&self, started: Option<Instant>, now: Instant) {
        if self.has_given_way() {
            return;
        }
        let (Some(after), Some(started)) = (*self.give_way_after.lock(), started) else {
            return;
        };
        if now.duration_since(started) >= after {
            self.has_given_way.store(true, Ordering::Relaxed);
            // On Linux this is about the calling thread. If it is refused, nothing is lost but
            // a courtesy.
            let _ = rustix::process::setpriority_process(None, SLOW_PRIORITY);
        }
    }

    /// Starts recording which tables are written by the statements compiled from now on.
    pub(crate) fn record_written_tables(&self) {
        *self.written_tables.lock() = Some(BTreeSet::new());
    }

    /// Stops recording, and returns the names in lower case.
    pub(crate) fn take_written_tables(&self) -> BTreeSet<String> {
        self.written_tables.lock().take().unwrap_or_default()
    }

    fn record_write(&self, action: &Action<'_>) {
        let table = match action.code {
            ffi::SQLITE_INSERT
            | ffi::SQLITE_UPDATE
            | ffi::SQLITE_DELETE
            | ffi::SQLITE_DROP_TABLE => action.first,
            ffi::SQLITE_ALTER_TABLE => action.second,
            _ => return,
        };
        if let Some(tables) = &mut *self.written_tables.lock() {
            tables.insert(text(table).to_ascii_lowercase());
        }
    }

    /// The authorizer: whether the action is allowed. A refusal's reason is kept.
    pub(crate) fn verdict(&self, action: &Action<'_>) -> Permit {
        self.record_write(action);
        if action.code == ffi::SQLITE_SAVEPOINT {
            *self.savepoint.lock() = savepoint_action(action);
        }
        if action.code == ffi::SQLITE_FUNCTION {
            if functions::compares_polygons(action.second) {
                self.compares_polygons.store(true, Ordering::Relaxed);
            }
            if !QUICK.iter().any(|name| is(action.second, name)) {
                self.calls_functions.store(true, Ordering::Relaxed);
            }
        }
        match self.judge(action) {
            Ok(()) if self.mode() != Mode::Server && self.leaves_out(action) => Permit::Ignore,
            Ok(()) => Permit::Allow,
            Err(reason) => {
                self.refusal.lock().get_or_insert(reason);
                Permit::Deny
            }
        }
    }

    /// Settings of the connection, which all clients share. And the path of the database on this
    /// server: of the pragma as a table only the column, for which SQLite runs the pragma itself.
    fn leaves_out(&self, action: &Action<'_>) -> bool {
        match action.code {
            ffi::SQLITE_READ => {
                is(action.first, "pragma_database_list") && is(action.second, "file")
            }
            ffi::SQLITE_PRAGMA if is(action.first, "database_list") => {
                let is_asked = !self.is_running.load(Ordering::Relaxed);
                self.databases_asked.store(is_asked, Ordering::Relaxed);
                is_asked
            }
            ffi::SQLITE_PRAGMA => match treatment(self.mode(), action) {
                Treatment::RunUntil(end) => {
                    self.lasting.lock().push(end);
                    false
                }
                Treatment::ForeignKeys(pragma) => {
                    *self.foreign_keys_asked.lock() = Some(pragma);
                    true
                }
                Treatment::LeaveOut => true,
                Treatment::Change => {
                    self.is_change.store(true, Ordering::Relaxed);
                    false
                }
                Treatment::Run | Treatment::Refuse(_) => false,
            },
            _ => false,
        }
    }

    fn judge(&self, action: &Action<'_>) -> Result<(), String> {
        let mode = self.mode();
        match mode {
            Mode::Server => return Ok(()),
            Mode::Vacuum if action.code != ffi::SQLITE_ATTACH => return Ok(()),
            Mode::Vacuum => {
                let is_nameless = action.first.is_none_or(<[u8]>::is_empty);
                return refuse_unless(is_nameless, "VACUUM INTO would write a file on the server");
            }
            Mode::Write | Mode::Read => {}
        }
        match action.code {
            ffi::SQLITE_ATTACH | ffi::SQLITE_DETACH => refuse_unless(
                false,
                "a cluster keeps one database; ATTACH and DETACH are not served",
            ),
            ffi::SQLITE_TRANSACTION | ffi::SQLITE_SAVEPOINT => Err(SPANNING.to_owned()),
            ffi::SQLITE_FUNCTION if is(action.second, "load_extension") => {
                // SQLite's own words when extensions are switched off.
                Err("not authorized".to_owned())
            }
            ffi::SQLITE_PRAGMA => match treatment(mode, action) {
                Treatment::Refuse(why) => Err(why),
                _ => Ok(()),
            },
            ffi::SQLITE_READ | ffi::SQLITE_SELECT | ffi::SQLITE_RECURSIVE => Ok(()),
            // ALTER TABLE looks for references in the temporary schema as well. A client cannot
            // update a schema table by itself.
            ffi::SQLITE_UPDATE if is_schema_table(action.first) => Ok(()),
            code => refuse_unless(
                !is(action.database, "temp") && !TEMPORARY.contains(&code),
                "temporary objects would be shared by all clients of this node, \
                 and are not replicated",
            ),
        }
    }
}

/// Functions that do not look at the whole of a value.
const QUICK: [&str; 6] = [
    "coalesce",
    "count",
    "ifnull",
    "length",
    "octet_length",
    "typeof",
];

/// The actions on temporary objects that have codes of their own.
const TEMPORARY: [c_int; 8] = [
    ffi::SQLITE_CREATE_TEMP_INDEX,
    ffi::SQLITE_CREATE_TEMP_TABLE,
    ffi::SQLITE_CREATE_TEMP_TRIGGER,
    ffi::SQLITE_CREATE_TEMP_VIEW,
    ffi::SQLITE_DROP_TEMP_INDEX,
    ffi::SQLITE_DROP_TEMP_TABLE,
    ffi::SQLITE_DROP_TEMP_TRIGGER,
    ffi::SQLITE_DROP_TEMP_VIEW,
];

fn savepoint_action(action: &Action<'_>) -> Option<SavepointAction> {
    let name = text(action.second);
    match action.first? {
        b"BEGIN" => Some(SavepointAction::Open(name)),
        b"RELEASE" => Some(SavepointAction::Release(name)),
        b"ROLLBACK" => Some(SavepointAction::RollBackTo(name)),
        _ => None,
    }
}
/// The nice value of a thread with a slow query: about a tenth of the usual share.
const SLOW_PRIORITY: i32 = 10;

fn treatment(mode: Mode, action: &Action<'_>) -> Treatment {
    let value = action.second.map(|value| text(Some(value)));
    pragmas::treat(&text(action.first), value.as_deref(), mode == Mode::Read)
}

fn refuse_unless(allowed: bool, reason: &str) -> Result<(), String> {
    if allowed {
        Ok(())
    } else {
        Err(format!("not authorized: {reason}"))
    }
}

fn is(name: Option<&[u8]>, expected: &str) -> bool {
    name.is_some_and(|name| name.eq_ignore_ascii_case(expected.as_bytes()))
}

fn is_schema_table(name: Option<&[u8]>) -> bool {
    is(name, "sqlite_master") || is(name, "sqlite_temp_master")
}

fn text(name: Option<&[u8]>) -> String {
    String::from_utf8_lossy(name.unwrap_or_default()).into_owned()
}
