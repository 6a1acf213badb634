//! Creates Raft groups, and keeps their members in line with the catalog.
//!
//! This directory owns the running bootstraps, moves and purges. It may use `recovery` and what
//! that uses.

pub(crate) mod bootstrap;
pub(crate) mod catalog_group;
pub(crate) mod moves;
mod placement;
pub(crate) mod reconciler;
pub(crate) mod seeds;
