//! What clients, operators and other nodes ask of a node.
//!
//! | file | what |
//! |---|---|
//! | `running`, `routing` | a call finds whoever leads |
//! | `read`, `read_index` | the read levels |
//! | `leader_call`, `relay`, `handler` | what is asked of the leader, and what peers ask |
//! | `backup`, `load`, `preparation`, `upkeep` | whole databases; checkpoints |
//! | `archiving`, `restoring` | what the archive is made of; a database that is still to come |
//! | `open`, `tasks`, `close`, `offline` | the life of a node |
//! | `status`, `footprint`, `facts`, `under_way` | what it says of itself |
//! | `health`, `backup_flags` | the health checks |
//! | `foreign_keys` | restores `-fk` after a restart |
//! | `decoders` | the door of the fuzz targets |
//!
//! The methods of [`Node`] that take time return boxed futures: an `async fn` is compiled again in
//! each program that awaits it, and with it all of openraft.
//!
//! Invariants:
//! * Acknowledged means: flushed on a quorum, applied here, and committed by SQLite.
//! * What is certainly not committed is routed again until the client's time is up; what may be
//!   committed is sent again only with a key, and without one reported as unknown.
//!
//! It must never parse SQL or JSON, and never block an async worker.

pub(crate) mod archiving;
pub(crate) mod backup;
mod backup_flags;
mod close;
#[doc(hidden)]
pub mod decoders;
pub(crate) mod facts;
mod footprint;
mod foreign_keys;
mod handler;
mod health;
mod leader_call;
mod load;
pub(crate) mod offline;
mod open;
mod preparation;
mod read;
mod read_index;
mod relay;
mod restore_leader;
mod restoring;
mod routing;
pub(crate) mod running;
mod status;
mod tasks;
mod under_way;
mod upkeep;
