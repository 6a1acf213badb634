//! Deterministic simulation of a cluster in one process. Time, thread scheduling, the network and
//! the disks are derived from a seed, so every run can be replayed.
//!
//! The nodes run the production code: openraft, the Raft log, QUIC, SQLite, and their threads and
//! runtimes. Only the layers below them are replaced.
//!
//! | Module | Provides |
//! |---|---|
//! | `threads` | a seeded scheduler that runs one thread at a time on a virtual clock |
//! | `system` | replacements for the libc time, randomness, blocking and thread functions |
//! | `network` | UDP with delay, loss, duplication, and cut or held links, per direction |
//! | `disk` | Raft log files that lose unsynced data on power loss |
//! | `cluster` | the nodes and their lifecycle |
//! | `clients` | the clients and the guarantees that they check |
//! | `transactions` | clients that run interactive transactions, checked for serializability |
//! | `consumers` | a mirror of the change feed, and restores from the archive |
//! | `tenants` | named databases that are created, used, put to sleep and deleted |
//! | `operator` | VACUUM, ANALYZE and loads |
//! | `faults` | fault injection |
//! | `drill` | tests of what a healthy status promises |
//! | `trial` | one run and its verdict |
//! | `command` | many runs, each in its own process |
//!
//! Not covered:
//!
//! * Threads switch only when they block, so instruction-level races are not found.
//! * Only the default database's Raft log loses unsynced data. All other files survive as written.
//! * Only syncs and positional writes can hang.
//! * There is no HTTP layer. Requests go directly to [`Database`](wallaby_replica::Database).
//! * Computation takes no simulated time.

pub mod clients;
pub mod cluster;
pub mod command;
pub mod consumers;
pub(crate) mod cpu;
pub mod disk;
mod drill;
pub mod events;
pub mod faults;
pub mod network;
mod operator;
pub mod tenants;
pub mod transactions;
pub mod trial;

pub use scheduler::{system, threads};
