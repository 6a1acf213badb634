//! Executes client SQL on SQLite connections.
//!
//! * The [`Writer`] runs a batch of write requests as one SQLite transaction (group commit). Each
//!   request behaves as if it ran alone.
//! * The [`Readers`] pool runs queries on read-only connections, and on [`ReaderThreads`] that all
//!   databases share.
//! * A session keeps its pragmas, counters and transaction between requests. Its [`Step`]s run in a
//!   batch, on a reader, or alone on the writer; see [`Program`].
//! * [`Limits`] bound the size of statements, values and results, and an authorizer restricts what
//!   statements can access. A request can have a timeout and can be cancelled ([`CancelToken`]).
//!
//! | Modules | Purpose |
//! |---|---|
//! | `program` | the request of both APIs |
//! | `pragmas`, `settings` | permitted pragmas and their scope |
//! | `authorizer`, `denial`, `limits`, `functions`, `patterns` | access control and limits |
//! | `shadow_tables`, `shadow_protection` | the read-only tables of virtual tables |
//! | `run_time`, `schema_size` | the time limit of a user, and the memory of the schema |
//! | `writer`, `client_transaction`, `cancellation` | write batches |
//! | `readers`, `reader`, `fast_path` | queries |
//! | `session` | conditional steps, session state and interactive transactions |
//! | `dropped_tables`, `alter_column` | the schema changes of migration tools |
//! | `builtins`, `vector` | libSQL's functions and vector search |
//! | `changes`, `schema_log` | capturing row and schema changes |
//! | `statement`, `raw`, `values`, `result_rows` | statement execution and results |
//! | `result_space`, `packed_rows`, `detached_rows` | the storage of results |
//! | `tokens`, `syntax` | the SQL lexer and syntax checks |
//! | `normalize`, `statistics` | SQL without its values, and what each statement costs |
//! | `validate`, `integrity`, `dump`, `rebuild`, `reindex`, `vacuum`, `private` | whole databases |
//! | `script`, `splitter`, `long_literals`, `tables`, `violations`, `schema` | loads of SQL |
//!
//! This crate accesses the live database's files only through SQLite, and has no knowledge of other
//! nodes.

mod action;
mod alter_column;
mod authorizer;
mod builtins;
mod cancellation;
mod changes;
mod client_transaction;
mod control;
mod counters;
mod denial;
mod detached_rows;
mod dropped_tables;
mod dump;
mod extensions;
mod failure;
mod fast_path;
mod functions;
mod integrity;
mod limits;
mod linear;
mod long_literals;
mod normalize;
mod orphans;
mod packed_rows;
mod parameters;
mod patterns;
mod pragmas;
mod private;
mod program;
mod raw;
mod read_only;
mod reader;
mod readers;
mod rebuild;
mod reindex;
mod repeatable;
mod result_rows;
mod result_space;
mod run_time;
mod schema;
mod schema_log;
mod schema_size;
mod schema_timer;
mod script;
mod secure_delete;
mod session;
mod settings;
mod shadow_dependents;
mod shadow_protection;
mod shadow_tables;
mod snippet;
mod splitter;
mod statement;
mod statement_cache;
mod statistics;
mod syntax;
mod tables;
mod temporary;
mod time_slices;
mod tokens;
mod vacuum;
mod validate;
mod values;
mod vector;
mod violations;
pub mod watchdog;
mod wide_calls;
mod writer;

pub use cancellation::{CancelOnDrop, CancelToken};
pub use changes::record::{
    Change, ChangeDecoder, MalformedChanges, ObjectKind, ResetReason, RowImage, TableLayout,
};
pub use changes::recorder::Capture;
pub use changes::spool::{CaptureLimits, RowSpool};
pub use client_transaction::Savepoints;
pub use denial::WRITES_BLOCKED;
pub use detached_rows::{DetachedRows, RowsLayout};
pub use dump::{DumpError, dump, missing_table};
pub use extensions::{ExtensionError, Extensions};
pub use integrity::{IntegrityError, check_integrity, query_file};
pub use limits::Limits;
pub use normalize::{normalize, normalize_invalid};
pub use packed_rows::{PackedRows, ValueRef, decode_row};
pub use pragmas::{assignment as pragma_assignment, is_connection_pragma};
pub use private::{JournalMode, compact};
pub use program::{Access, Paging, Plan, Program, RqliteProgram, Segment};
pub use readers::{
    HeldReader, QueueFull, ReadResult, ReaderThreads, Readers, ReadersLoad, ReadersOptions,
    WalBlockers,
};
pub use rebuild::build;
pub use repeatable::RandomSecret;
pub use schema_log::{SchemaChange, SchemaChanges};
pub use schema_size::{SchemaTooLarge, schema_bytes_max};
pub use script::Script;
pub use secure_delete::SecureDelete;
pub use session::control::{Boundary, Locking};
pub use session::progress::{CommitTag, Fallback, Progress, SessionState, Stop};
pub use session::replay::{History, Replay, ReplayMode};
pub use session::step::{
    Column, Condition, Description, ErrorCode, Execution, Step, StepAction, StepError, StepOutcome,
    StepResult, StepStatus, Term,
};
pub use splitter::split_statements;
pub use statistics::{StatementTotals, Statistics, StatisticsBudget};
pub use syntax::{SyntaxChecker, SyntaxError};
pub use tables::Tables;
pub use temporary::set_temp_directory;
pub use tokens::{Token, Tokens, split_at_semicolons};
pub use validate::{
    HeaderError, MAGIC, ValidatedFile, ValidationError, needs_conversion, validate,
};
pub use values::{Outcome, Parameter, Reply, RequestKind, Rows, Statement, StatementResult, Value};
pub use vector::{Vector, VectorError};
pub use violations::ForeignKeyError;
pub use watchdog::STACK_BYTES;
pub use writer::{BatchResult, Import, Member, SetupError, SqlCommit, Writer, WriterOptions};
