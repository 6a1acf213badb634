//! Clients' statements on a connection.
//!
//! * The [`Writer`] runs a group of requests as one transaction, each as if it were alone.
//! * The [`Readers`] answer queries, and nothing that they run can write.
//! * What a client may ask for is bounded in time, in memory and in what it reaches ([`Limits`]),
//!   and ends when nobody waits for it any more ([`Interest`]).
//!
//! | file | what |
//! |---|---|
//! | `pragmas`, `settings` | which clients may send, and how long they hold |
//! | `authorizer`, `limits`, `functions`, `patterns` | what else they may do, and how much |
//! | `writer`, `client_transaction`, `interest` | groups of writes |
//! | `readers`, `reader`, `prompt` | queries |
//! | `statement`, `raw`, `values`, `result_rows` | one statement, and what it answers |
//! | `load`, `vet`, `integrity`, `dump`, `rebuild`, `private` | whole databases |
//! | `script`, `splitter`, `tables`, `violations`, `schema` | loads of SQL and of tables |
//!
//! What it must never do: touch a file of the database past SQLite, or know of other nodes.

mod authorizer;
mod client_transaction;
mod control;
mod counters;
mod dump;
mod extensions;
mod failure;
mod functions;
mod integrity;
mod interest;
mod limits;
mod load;
mod parameters;
mod patterns;
mod pragmas;
mod private;
mod prompt;
mod raw;
mod reader;
mod readers;
mod rebuild;
mod result_rows;
mod schema;
mod script;
mod settings;
mod splitter;
mod statement;
mod statement_cache;
mod syntax;
mod tables;
mod temporary;
mod tokens;
mod values;
mod vet;
mod violations;
mod writer;

pub use dump::{DumpError, dump, missing_table};
pub use extensions::{ExtensionError, Extensions};
pub use integrity::{IntegrityError, check_integrity};
pub use interest::{Interest, Waiting};
pub use limits::Limits;
pub use private::{JournalMode, compact, set_journal_mode};
pub use readers::{Done, Full, Readers, ReadersLoad, ReadersOptions, STACK_BYTES, Unread};
pub use rebuild::build;
pub use script::Script;
pub use syntax::Syntax;
pub use tables::Tables;
pub use temporary::keep_temporary_files_in;
pub use values::{Answer, Outcome, Parameter, Reply, Request, Rows, Shape, Statement, Value};
pub use vet::{Fit, MAGIC, Unfit, vet};
pub use writer::{GroupEnd, Import, SetupError, SqlCommit, Writer, WriterOptions};
