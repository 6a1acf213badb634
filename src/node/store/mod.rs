//! This node's copy of the database: groups of writes through the gate on the leader, committed
//! entries into pages everywhere, and what a start finds.
//!
//! A write passes `write`, which queues and groups it; `owner`, which runs the group on the owner
//! thread; `gate`, which captures it inside xSync and hands it to `proposer`; and `apply`, which
//! releases it on the leader and has `owner` inject it on the followers.
//!
//! | file | what |
//! |---|---|
//! | `write`, `gathering`, `clients` | what is done for clients |
//! | `owner`, `outlets`, `gate`, `flight`, `proposer` | the group in flight |
//! | `frontier`, `apply`, `parts` | what a committed entry does |
//! | `hash_chain`, `repair`, `mending`, `rebuild` | what is not as it should be, and why |
//! | `image`, `manifest`, `spool`, `arrival` | a whole database, frozen, and on its way in |
//! | `upload`, `scratch` | files beside it |
//! | `disk_space`, `need` | room on the disk, and what transactions take of it |
//! | `identity`, `members`, `recovery`, `replay`, `memory` | what a start finds |
//! | `receipts`, `commit_clock` | the answers to writes that may be sent again; when they were |
//! | `stages`, `traced` | how far writes are, and when they were |
//!
//! Invariants:
//! * Only `apply` decides about a flight, besides a certain refusal to append and the end of the
//!   process; only the owner thread touches the database.
//! * Whatever fails after the quorum's decision ends the process; the log has everything.

pub(crate) mod apply;
pub(crate) mod arrival;
pub(crate) mod beginning;
pub(crate) mod clients;
pub(crate) mod commit_clock;
pub(crate) mod data_dir;
pub(crate) mod disk_space;
pub(crate) mod flight;
mod foreign_keys;
pub(crate) mod frontier;
pub(crate) mod gate;
pub(crate) mod gathering;
pub(crate) mod hash_chain;
pub(crate) mod identity;
pub(crate) mod image;
pub(crate) mod logged;
pub(crate) mod manifest;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod mending;
pub(crate) mod need;
pub(crate) mod outlets;
pub(crate) mod owner;
pub(crate) mod parts;
pub(crate) mod proposer;
pub(crate) mod rebuild;
pub(crate) mod receipts;
pub(crate) mod recovery;
pub(crate) mod repair;
pub(crate) mod replay;
pub(crate) mod scratch;
pub(crate) mod spool;
pub(crate) mod stages;
pub(crate) mod traced;
pub(crate) mod upload;
pub(crate) mod write;

use raft::TypeConfig;

/// Raft with our types.
pub(crate) type Raft = openraft::Raft<TypeConfig, apply::StateMachine>;
