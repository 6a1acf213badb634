//! Runs programs on the reader pool.
//!
//! A program starts on a connection of the pool. If it leaves a transaction or a suspended query of
//! a session open, the session takes that connection with it. No thread ever waits for a client.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::queue::{Job, TimeLimit, Work};
use super::read_locks::HeldReadLock;
use super::{QueueFull, Readers, Source};
use crate::guard::cancellation::CancelToken;
use crate::program::{Paging, Program};
use crate::readers::reader::Reader;
use crate::results::reply::Reply;
use crate::session::progress::{SessionState, Stop};
use crate::session::step::{ErrorCode, StepError};
use crate::statement::client_transaction::Savepoints;
use crate::writer::SetupError;
use wallaby_pages::CorruptPage;

/// A connection with the read transaction or suspended query of a session. Dropping it ends both.
pub struct HeldReader {
    reader: Box<Reader>,
    /// `None` until the transaction first reads.
    read_lock: Option<Arc<HeldReadLock>>,
}

impl HeldReader {
    /// Prepares `reader` to wait for its client. `read_lock` is from the previous request.
    fn new(source: &Source, mut reader: Reader, read_lock: Option<Arc<HeldReadLock>>) -> Self {
        reader.shrink();
        let insert = || reader.has_read_lock().then(|| source.read_locks.insert());
        let read_lock = read_lock.or_else(insert);
        Self {
            read_lock: read_lock.inspect(|read_lock| read_lock.set_idle(true)),
            reader: Box::new(reader),
        }
    }

    /// Returns the levels of the transaction, with which the writer can take it over.
    #[must_use]
    pub fn savepoints(&self) -> Savepoints {
        self.reader.savepoints()
    }

    /// Whether the connection must be dropped to relieve SQLite's heap.
    #[must_use]
    pub fn must_release_memory(&self) -> bool {
        self.reader.heap().must_roll_back()
    }

    /// The part of SQLite's heap that the connection holds.
    #[must_use]
    pub fn heap_bytes(&self) -> u64 {
        self.reader.heap_bytes()
    }
}

impl fmt::Debug for HeldReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("HeldReader")
    }
}

/// The reply to a program, with the connection if its session still needs it. After a corrupt page,
/// or a reply that has failed as a whole, the connection that the session held is closed.
pub type ReadResult = Result<(Reply, Option<HeldReader>), CorruptPage>;

impl Readers {
    /// Queues a program, on `held` if its session has a connection, and calls `done` on a pool
    /// thread. The program cannot write, regardless of its kind. If it is cancelled, `done` is
    /// dropped or receives a reply with an interrupt error. If the job panics, its connection is
    /// closed, and `done` is dropped while the thread unwinds. [`Self::drain`] delays the program
    /// by a part of the caller's `timeout`.
    ///
    /// # Errors
    ///
    /// The queue is full.
    pub fn submit_read(
        &self,
        program: Arc<Program>,
        held: Option<HeldReader>,
        cancel_token: CancelToken,
        timeout: Duration,
        done: Box<dyn FnOnce(ReadResult) + Send>,
    ) -> Result<(), QueueFull> {
        self.enqueue(program, cancel_token, Work::Read(held, done), timeout)
    }

    /// Like [`Self::submit_read`], but reports a corrupt page as the error of the reply.
    ///
    /// # Errors
    ///
    /// The queue is full.
    pub fn submit(
        &self,
        program: Program,
        cancel_token: CancelToken,
        done: Box<dyn FnOnce(Reply) + Send>,
    ) -> Result<(), QueueFull> {
        let corrupt = |page: CorruptPage| {
            let message = format!("page {} is corrupt", page.location.page());
            Reply::failed(StepError::new(ErrorCode::CORRUPT, message))
        };
        let done = move |read: ReadResult| done(read.map_or_else(corrupt, |(reply, _)| reply));
        self.submit_read(
            Arc::new(program),
            None,
            cancel_token,
            Duration::ZERO,
            Box::new(done),
        )
    }

    /// Runs a program on the calling thread if the same SQL completed quickly before. A handoff to
    /// another thread and back takes longer than most queries. Returns `None` if the program is not
    /// eligible or did not complete, so that the caller must submit it.
    #[must_use]
    pub fn try_fast_path(&self, program: &Program, cancel_token: &CancelToken) -> Option<Reply> {
        let source = &self.source;
        let read = |reader: &mut Reader, version, time_slice| {
            let _tenant = source.tenant.enter();
            let reply = reader.read_inline(program, cancel_token, version, time_slice);
            let reply = reply.filter(|reply| is_complete(program, reply) && reader.is_autocommit());
            reader.end_program(reply.is_none());
            reply
        };
        source
            .fast_path
            .run(program.statements(), &source.connections, read)
    }

    /// Returns whether the program is known to be read-only without [`Self::classify`], because
    /// its texts have recently run as queries.
    #[must_use]
    pub fn is_known_query(&self, program: &Program) -> bool {
        let connections = &self.source.connections;
        connections.is_next(|reader| reader.has_queries(program))
    }

    /// Calls `done` on a pool thread with whether all statements are known to be read-only
    /// (`sqlite3_stmt_readonly`). A statement that does not compile locally counts as a write.
    ///
    /// # Errors
    ///
    /// The queue is full.
    pub fn classify(
        &self,
        program: Arc<Program>,
        cancel_token: CancelToken,
        done: Box<dyn FnOnce(bool) + Send>,
    ) -> Result<(), QueueFull> {
        self.enqueue(program, cancel_token, Work::Classify(done), Duration::ZERO)
    }

    /// Opens a read transaction on the latest committed state, which continues a transaction that
    /// has only read on the writer.
    ///
    /// # Errors
    ///
    /// The connection cannot be opened or cannot read.
    pub fn adopt(
        &self,
        savepoints: Savepoints,
        state: &SessionState,
    ) -> Result<HeldReader, SetupError> {
        let mut reader = self.source.take_reader()?;
        reader.adopt(savepoints, state)?;
        Ok(HeldReader::new(&self.source, reader, None))
    }
}

/// Runs a job on the connection of its session, or else on one of the pool. Returns the job
/// if it was preempted.
pub(super) fn run(mut job: Job, limit: TimeLimit) -> Option<Job> {
    let source = &*job.source;
    let _tenant = source.tenant.enter();
    if let Some(page_check) = &source.page_check {
        page_check.attach_thread();
    }
    let program = &*job.program;
    let cancel_token = &job.cancel_token;
    let (held, done) = match job.work {
        Work::Read(None, _) | Work::Classify(_) if cancel_token.is_cancelled() => return None,
        Work::Read(held, done) => (held, done),
        // Without a connection, the program counts as a write, which reports the error.
        Work::Classify(done) => {
            done(source.take_reader().is_ok_and(|reader| {
                let is_read_only = reader.is_read_only(program, cancel_token);
                source.connections.put_back(reader);
                is_read_only
            }));
            return None;
        }
    };
    let was_held = held.is_some();
    let (held, read_lock) = held.map_or((None, None), |held| (Some(*held.reader), held.read_lock));
    if let Some(read_lock) = &read_lock {
        read_lock.set_idle(false);
    }
    let mut reader = match held.map_or_else(|| source.take_reader(), Ok) {
        Ok(reader) => reader,
        // The open may have failed on a corrupt page, such as a schema page.
        Err(error) => {
            let check = source.page_check.as_ref();
            let page = check.and_then(|check| check.corrupt_pages().first().copied());
            done(page.map_or_else(|| Ok((Reply::failed(error.to_string()), None)), Err));
            return None;
        }
    };
    // A suspended query would lose its position if it were preempted.
    let resumes = matches!(program, Program::Session(segment) if segment.paging == Paging::Resume);
    let time_slice = limit.time_slice().filter(|_| !resumes);
    let started = Instant::now();
    let read = reader.read(program, cancel_token, time_slice);
    // A transaction or a query with more pages is long, however fast its first request was.
    if !reader.is_autocommit() && !was_held && time_slice.is_some() && source.is_draining() {
        job.work = Work::Read(None, done);
        return Some(job);
    }
    let reply = read.as_ref().ok().and_then(Option::as_ref);
    reader.end_program(reply.is_none());
    if reply.is_some_and(|reply| is_complete(program, reply)) && !was_held && reader.is_autocommit()
    {
        source
            .fast_path
            .record(program.statements(), started.elapsed(), || {
                reader.check_linear(program, cancel_token)
            });
    }
    let has_failed = read.is_err() || reply.is_some_and(|reply| reply.error.is_some());
    let held = hold_if_needed(source, program, reader, has_failed)
        .map(|reader| HeldReader::new(source, reader, read_lock));
    let Some(read) = read.transpose() else {
        job.work = Work::Read(held, done);
        return Some(job);
    };
    done(read.map(|reply| (reply, held)));
    None
}

/// Returns a connection if its session still needs it, and otherwise gives it back to the pool.
fn hold_if_needed(
    source: &Source,
    program: &Program,
    reader: Reader,
    has_failed: bool,
) -> Option<Reader> {
    if matches!(program, Program::Rqlite(_)) || (!has_failed && reader.is_autocommit()) {
        source.connections.put_back(reader);
        return None;
    }
    (!has_failed).then_some(reader)
}

/// Whether a connection has run all the steps that it can run.
fn is_complete(program: &Program, reply: &Reply) -> bool {
    matches!(program, Program::Rqlite(_))
        || reply
            .progress()
            .is_some_and(|progress| progress.stop == Stop::Finished)
}
