//! SQLite's version, compile options and pragmas. They are queried through the node's existing
//! connections, because opening and closing the file again would release the process's locks.

use std::time::{Duration, Instant};

use super::status::Monitor;
use wallaby_pages::{PRAGMAS_SHOWN, library_version};
use wallaby_runtime::status::SqliteInfo;
use wallaby_sql::{Program, RequestKind, Rows, StatementResult, Value};

impl Monitor<'_> {
    /// Returns SQLite's configuration, with the current value of `foreign_keys`. Waits briefly for
    /// a reader thread, and returns only the version if all are busy.
    pub async fn sqlite_info(self) -> SqliteInfo {
        let mut info = self.query_sqlite_info().await;
        if let Some(replica) = self.slot.cell.get() {
            let is_on = replica.store.settings.enforces_foreign_keys();
            let pragmas = info.readers.iter_mut().chain(&mut info.writer);
            for (_, value) in pragmas.filter(|(name, _)| name == "foreign_keys") {
                *value = u8::from(is_on).to_string();
            }
        }
        info
    }

    /// Queries SQLite and caches the result. Only `foreign_keys` can change while the process runs.
    async fn query_sqlite_info(self) -> SqliteInfo {
        let mut info = SqliteInfo {
            version: library_version(),
            ..SqliteInfo::default()
        };
        let Some(replica) = self.slot.cell.get() else {
            return info;
        };
        if let Some(known) = replica.sqlite_info.get() {
            return known.clone();
        }
        let names = PRAGMAS_SHOWN.iter().copied().chain(["compile_options"]);
        let request = Program::of_sql(
            RequestKind::Query,
            names.map(|name| format!("PRAGMA {name}")),
        );
        let result = replica
            .reads
            .read_internal(request, Instant::now() + TIMEOUT)
            .await;
        let (Ok(reply), Some(writer)) = (result, replica.store.watches.pragmas.get()) else {
            return info;
        };
        info.writer.clone_from(writer);
        let mut columns = reply
            .outcomes
            .into_iter()
            .map(|outcome| match outcome.result {
                StatementResult::Rows(rows) => first_column(&rows),
                StatementResult::Failed(_)
                | StatementResult::Written { .. }
                | StatementResult::Steps(_) => Vec::new(),
            });
        for name in PRAGMAS_SHOWN {
            let value = columns.next().unwrap_or_default();
            let value = value.into_iter().next();
            info.readers
                .extend(value.map(|value| (name.to_owned(), value)));
        }
        info.compile_options = columns.next().unwrap_or_default();
        if info.readers.len() == PRAGMAS_SHOWN.len() {
            // A concurrent call may already have stored the same result.
            let _ = replica.sqlite_info.set(info.clone());
        }
        info
    }
}

fn first_column(rows: &Rows) -> Vec<String> {
    let cells = rows.values.iter().filter_map(|row| row.into_iter().next());
    let texts = cells.map(|cell| match cell {
        Value::Integer(value) => value.to_string(),
        Value::Text(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Value::Real(value) => value.to_string(),
        Value::Blob(_) | Value::Null => String::new(),
    });
    texts.collect()
}

const TIMEOUT: Duration = Duration::from_millis(500);
