//! What all parts of a node share.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `environment` | what the parts of a replica are built with |
//! | `config`, `error` | the configuration of a database; the errors that stop a node |
//! | `start` | decides whether a node resumes, joins, founds a cluster, waits or refuses |
//! | `requests` | the requests of clients, their sessions, and their responses |
//! | `auth` | users, permissions, logins and the audit log |
//! | `peers` | requests between nodes, and their encoding |
//! | `tasks` | background tasks, timers and blocking work |
//! | `memory` | the ledger that divides `--memory-limit`, and its budgets |
//! | `health` | the checks and promises of the status, and their evidence |
//! | `status` | what a node reports: its state, counters and events |

pub mod auth;
pub mod config;
pub mod environment;
pub mod error;
pub mod health;
pub mod memory;
pub mod peers;
pub mod requests;
pub mod start;
pub mod status;
pub mod tasks;
