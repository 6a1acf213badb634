//! The history of client operations, with their timing and results. This is the checkers' input.
//!
//! A request consists of a few actions on tables that all clients share. A journalled write also
//! inserts a row into a journal table in the same transaction, so the row number is the request's
//! position in the database's serial order. A read returns the last journal position together with
//! its data. Writes without a journal row use separate keys (see [`Operation::is_journalled`]).

mod action;
mod model;
mod operation;
mod request;

pub use action::{ACCOUNTS, Action, BALANCE, Object, Output};
pub use model::Model;
pub use operation::{Access, CommitStatus, Level, Operation};
pub use request::{SCHEMA, parse_read, parse_write, read, write};
