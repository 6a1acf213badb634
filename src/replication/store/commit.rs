//! The leader's commits, from the pages that SQLite has written until the quorum has decided.
//!
//! The `gate` encodes the pages as deltas (`split`), queues the commit in `in_flight`, and has the
//! `proposer` submit it to Raft. The replies wait for its `promise`. `stages` and `traced` measure
//! these steps.

pub mod gate;
pub mod in_flight;
pub(crate) mod promise;
pub mod proposer;
pub(crate) mod split;
pub mod stages;
pub mod traced;
