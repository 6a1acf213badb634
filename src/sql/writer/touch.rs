//! Commits a transaction that changes no data, so that metadata alone can be replicated.

use rusqlite::Connection;

use super::{Attempt, SqlCommit, Writer};

impl Writer {
    /// Commits a transaction that changes no data, so that the caller can replicate metadata with
    /// it.
    pub fn touch(&mut self, connection: &Connection) -> SqlCommit {
        let control = &mut self.executor.control;
        let begin_result = control.begin_immediate();
        let attempt = match begin_result.and_then(|()| control.touch(connection)) {
            Ok(()) => self.commit(connection, Vec::new()),
            Err(failure) => self.abandon(connection, failure),
        };
        match attempt {
            Attempt::Committed(_) => SqlCommit::Done,
            _ => SqlCommit::Rejected { partial: false },
        }
    }
}
