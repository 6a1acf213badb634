//! Commits a transaction that changes no data, so that metadata alone can be replicated.

use rusqlite::Connection;

use super::{Attempt, SqlCommit, Writer};

impl Writer {
    /// Commits a transaction that changes no data, so that the caller can replicate metadata with
    /// it.
    pub fn touch(&mut self, connection: &Connection) -> SqlCommit {
        let begin_result = self.executor.begin_write(connection);
        let attempt = match begin_result.and_then(|()| self.executor.control.touch(connection)) {
            Ok(()) => self.commit(connection, Vec::new()),
            Err(failure) => self.abandon(connection, failure),
        };
        match attempt {
            Attempt::Committed(_) => SqlCommit::Done,
            _ => SqlCommit::Rejected { partial: false },
        }
    }
}
