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

mod activity;
mod backup;
mod body;
mod budget;
mod caller;
mod calls;
mod cell;
mod connection;
mod counters;
pub mod date;
mod delivery;
mod destructive;
pub mod duration;
mod health;
mod history;
mod image;
pub mod json;
mod leader;
mod load;
mod manual;
mod metrics;
pub mod nodes;
mod options;
mod origin;
mod otlp;
pub mod parameters;
pub mod password;
mod promotion;
mod queue;
mod queued;
mod readiness;
mod redirect;
mod refusal;
mod removal;
mod report;
pub mod request;
pub mod response;
mod router;
pub mod routes;
mod serve;
mod server;
mod slow_call;
mod statements;
mod status;
mod syntax;
mod tls;
mod under_way;
mod upkeep;
pub mod users;
mod variables;
mod web;
mod write_key;

pub use manual::MANUAL;
pub use options::HttpOptions;
pub use otlp::{OtlpOptions, OtlpTls};
pub use queue::QueueOptions;
pub use report::Report;
pub use serve::serve;
pub use tls::{Tls, TlsError, TlsOptions};
