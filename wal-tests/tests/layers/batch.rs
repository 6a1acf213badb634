//! Group commit: a batch of requests shares one SQLite transaction, but each request behaves as if
//! it ran alone.

#![allow(
    unsafe_code,
    reason = "the oracle and the faulty VFS use SQLite's C API"
)]

mod aborts;
mod cancellation;
mod failures;
mod faults;
pub(crate) mod fixture;
mod functions;
mod isolation;
mod limits;
mod random;
mod schemas;
mod statements;
mod time;
mod transactions;
