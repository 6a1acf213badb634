//! SQLite's temporary storage: temporary tables, sorts, and the copy that VACUUM makes.
//!
//! The connections that serve clients use [`wallaby_pages::SpillFile`] for it. The files of all
//! other connections are kept next to the database too, because the system's temporary directory
//! may be smaller or writable by other users.
//!
//! Temporary objects end with their request or transaction, whereas a client may expect them to
//! last as long as its connection. [`check_discard`] finds the cases in which that client would get
//! a wrong result instead of "no such table".

use std::collections::HashSet;
use std::path::Path;
use std::sync::Once;

use rusqlite::Connection;

use crate::failure::{Failure, TEMPORARY_OBJECT_LOST};
use crate::schema::{each_row, strings, text_of};
use crate::session::step::Step;
use crate::text::tokens::{Token, Tokens};

static SET: Once = Once::new();

/// Sets the directory for SQLite's temporary files. The setting is process-wide and not
/// synchronized, so call this before opening any connection. Only the first call has an effect.
pub fn set_temp_directory(dir: &Path) {
    SET.call_once(|| {
        if let Err(error) = set(dir) {
            let dir = dir.display();
            tracing::warn!(%dir, %error, "cannot set SQLite's temp directory; using the default");
        }
    });
}

#[derive(Debug, thiserror::Error)]
enum TempDirectoryError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the path is not valid UTF-8")]
    NotUtf8,
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

fn set(dir: &Path) -> Result<(), TempDirectoryError> {
    let dir = dir.canonicalize()?;
    let dir = dir.to_str().ok_or(TempDirectoryError::NotUtf8)?;
    let connection = Connection::open_in_memory()?;
    Ok(connection.pragma_update(None, "temp_store_directory", dir)?)
}

/// A temporary object whose loss would change the meaning of later statements.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Loss {
    #[error(
        "temporary trigger {0} would not fire after the end of its request or transaction; drop it \
         before that end, or create a permanent trigger"
    )]
    Trigger(String),
    #[error(
        "temporary {kind} {name} hides a permanent object, which statements would use after the \
         end of its request or transaction; drop it before that end, or give it another name"
    )]
    Hiding { kind: String, name: String },
    #[error(
        "temporary object {0} is used after a BEGIN, VACUUM or rollback that discards it; create \
         and use it within one transaction"
    )]
    Needed(String),
}

/// The error of work that the caller rolls back.
impl From<Loss> for Failure {
    fn from(loss: Loss) -> Self {
        Self::new(TEMPORARY_OBJECT_LOST, format!("rolled back: {loss}"))
    }
}

/// Selects a trigger, or else an object with the name of a permanent one. SQLite looks up indexes
/// separately from tables and views. Its own objects, such as `sqlite_sequence`, cannot be dropped.
const FIRST_LOSS: &str = "SELECT type, substr(name, 1, 64) FROM temp.sqlite_schema \
    WHERE type = 'trigger' OR substr(name, 1, 7) != 'sqlite_' AND (lower(name), type = 'index') IN \
    (SELECT lower(name), type = 'index' FROM main.sqlite_schema WHERE type != 'trigger') \
    ORDER BY rowid LIMIT 1";

/// Returns the reason, if any, why the temporary objects must not be discarded silently. `later`
/// has the steps of the same request that would run without them.
pub(crate) fn check_discard(
    connection: &Connection,
    later: &[Step],
) -> Result<Option<Loss>, Failure> {
    let mut loss = None;
    each_row(connection, FIRST_LOSS, |row| {
        let kind = text_of(row, 0);
        let name = text_of(row, 1);
        loss = Some(match kind.as_str() {
            "trigger" => Loss::Trigger(name),
            _ => Loss::Hiding { kind, name },
        });
        Ok::<(), Failure>(())
    })?;
    if loss.is_some() || later.is_empty() {
        return Ok(loss);
    }
    // A step before the first use may destroy the data of which the object has the only copy.
    let names = "SELECT lower(tbl_name) FROM temp.sqlite_schema";
    let names: HashSet<String> = strings(connection, names, &[])?.into_iter().collect();
    let mut tokens = later
        .iter()
        .flat_map(|step| Tokens::new(&step.statement.sql));
    Ok(tokens.find_map(|token| match token {
        Token::Word(word) | Token::Quoted(word) if names.contains(&word.to_ascii_lowercase()) => {
            Some(Loss::Needed(word.chars().take(64).collect()))
        }
        _ => None,
    }))
}
