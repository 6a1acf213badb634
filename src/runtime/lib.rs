//! Types shared by all modules of the node: options, requests, responses, errors and status, and
//! the owner and timers of background tasks.
//!
//! This module must not depend on how the other modules are implemented.

pub mod active_requests;
pub mod audit;
pub mod auth;
pub mod authorizer;
pub mod blocking;
pub mod bootstrap;
pub mod bounded_queue;
pub mod budgets;
pub mod call;
pub mod changes;
pub mod checks;
pub mod client;
pub mod config;
pub mod consumers;
pub mod counters;
pub mod disk_health;
pub mod environment;
pub mod error;
pub mod events;
pub mod health;
pub mod health_report;
pub mod host_health;
pub mod idempotency_key;
pub mod incidents;
pub mod logins;
pub mod memory;
pub mod message;
pub mod mounts;
pub mod outcomes;
pub mod pool;
pub mod reported;
pub mod requests;
pub mod sampled;
pub mod session;
pub mod status;
pub mod tasks;
pub mod timers;
