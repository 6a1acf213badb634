//! Change data capture: serves the captured changes from the Raft log, on any node.
//!
//! | Module | Purpose |
//! |---|---|
//! | `log_page` | reads a range of the log, from a peer if this node has purged it |
//! | `commits` | finds the deltas that took effect |
//! | `events` | turns the rows of one commit into events |
//! | `feed` | the stream of events for one consumer |
//! | `retention` | how much of the log is kept, and how far the consumers are behind |
//!
//! Invariant: each commit names the commit before it, and a feed checks that link. A consumer
//! therefore receives every change after its position, or an error.

mod commits;
mod events;
pub(crate) mod feed;
pub(super) mod log_page;
pub(super) mod retention;
