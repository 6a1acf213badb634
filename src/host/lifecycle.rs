//! The life of this node's replicas of the named databases and of the catalog.
//!
//! This directory owns their states, their files and their failing checks. It may use `catalog` and
//! `peers`. Start with [`machine`], which makes every transition.
#![expect(dead_code, reason = "the host does not drive the machine yet")]

pub(crate) mod directory;
pub(crate) mod eviction;
pub(crate) mod evictor;
pub(crate) mod inventory;
pub(crate) mod machine;
pub(crate) mod open_replica;
pub(crate) mod opener;
pub(crate) mod places;
pub(crate) mod reporter;
pub(crate) mod sleep;
pub(crate) mod sleepers;
pub(crate) mod supervisor;
pub(crate) mod waking;
