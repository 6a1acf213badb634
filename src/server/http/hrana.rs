//! Hrana, libSQL's protocol, in versions 1 to 3 as JSON over HTTP.
//!
//! A Hrana stream corresponds to one SQLite connection, and so to one
//! [`wallaby_runtime::requests::session::Session`]. The server keeps no table of streams: the
//! client carries the session in a baton.
//!
//! 1. [`request`] parses the body.
//! 2. [`baton`] verifies the baton and restores the stream.
//! 3. [`plan`] validates the requests and flattens them into one list of steps. Nothing has run up
//!    to this point, so a protocol error changes nothing.
//! 4. `handler` passes the steps to the node.
//! 5. [`response`] and [`cursor`] render the results into an
//!    [`Output`](crate::encoding::output::Output).

pub(crate) mod access;
pub mod api;
pub mod baton;
pub mod cursor;
mod delivery;
pub mod error;
mod fields;
pub(crate) mod handler;
mod migration;
pub mod plan;
pub mod request;
pub mod response;
pub(crate) mod unsupported;
mod value;
