//! The HTTP interface of rqlite over a node.
//!
//! A call passes `serve` and `connection` (TLS, time-outs), `origin` (browsers) and `router`
//! (headers, parameters, path, permissions by [`users`]), then for statements `body`, [`request`]
//! (JSON to statements), the node, [`response`] (results to JSON) and `delivery`. What callers
//! share, and who has to do without when it is short, is in `budget`. What a node tells about
//! itself is in `status`, `variables`, `metrics` and [`nodes`], and `otlp` sends it to a collector;
//! `web` and `manual` have the console.
//! Everything a client sees as bytes is made in [`response`], [`nodes`] and `status` with the
//! writers in [`json`], [`date`] and [`duration`], which follow Go's standard library because
//! rqlite's clients were written against its output.

pub mod auth;
mod console;
pub mod encoding;
pub mod handlers;
pub mod server;
mod telemetry;

pub use console::manual::MANUAL;
pub use handlers::queue::QueueOptions;
pub use server::options::HttpOptions;
pub use server::serve::serve;
pub use server::tls::{Tls, TlsError, TlsOptions};
pub use telemetry::otlp::{OtlpOptions, OtlpTls};
pub use telemetry::report::Report;
