//! Black-box tests of the transport layer: authentication, delivery and error classification.
//!
//! All endpoints run in one process on loopback, with generous timeouts. No test measures time.

mod cluster_key;
mod exchange;
mod formats;
mod identity;
mod probe;
mod restart;
