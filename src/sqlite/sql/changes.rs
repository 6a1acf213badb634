//! Captures the row and schema changes of the write connection, for change data capture.
//!
//! SQLite's preupdate hook reports each row before it is written, including rows that are undone
//! later. Whether a failed statement keeps its rows depends on its conflict clause, its triggers
//! and its query plan, and no API reports that. SQLite does tell virtual tables about every
//! rollback, however. An empty virtual table therefore joins each transaction, and the recorder
//! truncates its output whenever that table is told to roll back.
//!
//! | Module | Purpose |
//! |---|---|
//! | `record` | the changes and their encoding |
//! | `schema_copy` | the columns of each table, and the effect of a schema change |
//! | `selection` | what a change means to a consumer with a filter |
//! | `spool` | the encoded changes of one transaction, in memory or in a file |
//! | `recorder` | the state that SQLite's callbacks update and the commit gate takes |
//! | `tracker` | drives the recorder from the statement executor |
//!
//! Invariant: while capture is enabled, a commit either has all of its changes recorded, or a
//! [`Change::Reset`](record::Change::Reset) for the tables that lack some.

pub(crate) mod record;
pub(crate) mod recorder;
pub(crate) mod schema_copy;
mod selection;
pub(crate) mod spool;
pub(crate) mod tracker;
