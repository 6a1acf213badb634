//! Cluster tests. The nodes run in one process, on simulated time, over links that the test
//! controls. Only `smoke` uses real processes.

// The simulation replaces functions of glibc.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod archive_cost;
mod changes;
mod chaos;
mod chunks;
mod databases;
mod eviction;
mod fence;
mod formation;
mod forwarding;
mod health;
mod hostile_peers;
mod idempotency;
mod idle;
mod in_flight;
mod lease;
mod load_auth;
mod logins;
mod members;
mod named;
mod no_leader;
mod partition;
mod pipeline;
mod priority;
mod reads;
mod settings;
mod shutdown;
mod simulation;
mod slow_disks;
mod smoke;
mod transactions;
mod webhook;
mod wide_area;
mod writers;

wal_tests::intercept_libc!();
