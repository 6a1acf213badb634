//! A load generator for rqlite's HTTP API and libSQL's protocol, and baselines to compare with.
//!
//! A [`Load`] sends a workload over a number of connections for a fixed time and yields a
//! [`Measurement`]. In a closed loop, each connection sends its next request when it receives the
//! previous response. In an open loop, requests are scheduled in advance, and latency is
//! measured from the scheduled time even if a request is sent late. [`baselines`] measures the
//! limits of the machine itself.

pub mod baselines;
pub mod connection;
pub mod echo;
pub mod file;
mod hrana;
pub mod load;
pub mod measurement;
pub mod orm;
pub mod plain_server;
pub mod plot;
pub mod processes;
pub mod replicated_echo;
pub mod tcp_delay;
pub mod tpcb;
pub mod transaction;
pub mod workload;

pub use check::BoxError;
pub use load::{Load, Rate, run};
pub use measurement::Measurement;
pub use transaction::Transaction;
pub use workload::Workload;
