//! Opens all of Wallaby's HTTP connections: to nodes, object stores, Consul and etcd, webhooks and
//! OpenTelemetry collectors. [`Client`] blocks, and [`dial`] is for asynchronous callers.
//!
//! [`wallaby_tls::ClientTls`] decides which servers are trusted, and `proxy` how they are reached.

mod client;
mod connector;
mod dial;
mod proxy;

pub use client::{Client, Options};
pub use connector::NotTls;
pub use dial::{Dialed, Purpose, Socket, dial, secure};
pub use proxy::proxy_of;
