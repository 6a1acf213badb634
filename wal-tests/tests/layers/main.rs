//! In-process tests of the individual layers: formats, the Raft log, SQL execution, HTTP encoding
//! and the QUIC transport, plus the repository rules in `tidy`. No server process is started.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a panic fails the test, and the numbers here are small"
)]

mod authorizer;
mod batch;
mod capture;
mod changes;
mod chunks;
mod differential;
mod dumps;
mod format;
mod http_encoding;
mod http_requests;
mod http_responses;
mod idle_readers;
mod inject;
mod integrity;
mod limits;
mod log;
mod log_corruption;
mod log_crash;
mod log_model;
mod log_suite;
#[cfg(target_os = "linux")]
mod network;
mod normalize;
mod page_check;
mod readers;
mod recovery;
mod shrink;
mod source_file;
mod statistics;
mod submitted;
mod tidy;
mod transport;
mod workspace;
