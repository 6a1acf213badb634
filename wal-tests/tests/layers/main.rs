//! The layers one by one, inside the test's own process: formats, the log, SQL, HTTP texts, QUIC, and
//! the rules of the repository. No node runs here.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a test that cannot go on has failed, and the numbers here are small"
)]

mod authorizer;
mod capture;
mod differential;
mod dumps;
mod format;
mod group;
mod http_bytes;
mod http_requests;
mod http_text;
mod inject;
mod integrity;
mod limits;
mod log;
mod log_crash;
mod log_model;
mod log_suite;
mod network;
mod page_check;
mod parts;
mod readers;
mod recovery;
mod shrink;
mod tidy;
mod transport;
