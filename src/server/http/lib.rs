//! Wallaby's HTTP server: rqlite's and libSQL's APIs on top of a [`wallaby_replica::Database`].
//!
//! A request passes through these modules:
//!
//! 1. [`server`] accepts the connection, enforces TLS and timeouts, and routes the request. Its
//!    budgets limit the connections, memory and disk space that clients share. A request for a
//!    named database is forwarded as a whole if this node has no replica of it.
//! 2. [`auth`] checks the request's origin and the user's permissions.
//! 3. [`handlers`] implements the endpoints by calling the node.
//! 4. [`encoding`] parses statements and renders results. Its JSON, dates and durations follow Go's
//!    standard library, because rqlite's clients were written against that output.
//!
//! [`hrana`] replaces the last two steps for libSQL's protocol. `telemetry` provides status,
//! metrics and OpenTelemetry export. `console` serves the web console and the manual, and
//! `openapi` the description of the API.

pub mod auth;
mod console;
pub mod encoding;
pub mod handlers;
pub mod hrana;
mod openapi;
pub mod server;
mod telemetry;

pub use console::manual::{MANUAL, Page, Section};
pub use console::search::{SearchError, search_manual};
pub use console::topics::Topic;
pub use console::web::CHINOOK;
pub use handlers::queue::QueueOptions;
pub use server::options::HttpOptions;
pub use server::serve::serve;
pub use server::tls::{Tls, TlsError, TlsOptions};
pub use telemetry::otlp::OtlpOptions;
pub use telemetry::report::Report;
