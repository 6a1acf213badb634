//! What an OpenTelemetry collector is sent, in its protocol OTLP over gRPC.
//!
//! | file | what |
//! |---|---|
//! | `options` | where the collector is, and how it is spoken to |
//! | `push` | the task that sends, and says once when that begins to fail |
//! | `collector` | one call after the other over one HTTP/2 connection |
//! | `messages` | what its calls consist of |
//! | `calls`, `parent` | the spans of clients' calls, and where these belong |
//! | `groups` | the traces of groups of writes, which all nodes have a part in |
//! | `figures` | the metrics: what `/metrics` says |
//!
//! Whatever the collector does, nobody who is served waits for it.

mod calls;
mod collector;
mod figures;
mod groups;
mod messages;
mod options;
mod parent;
mod push;

pub(crate) use calls::{TracedCall, TracedCalls};
pub use options::{OtlpOptions, OtlpTls};
pub(crate) use push::Pushing;
