//! Gathers the evidence of all nodes, and judges the promises from it.
//!
//! This directory owns the last assessment. It may read from every directory but `databases`.

pub(crate) mod assessor;
mod findings;
mod fitness;
mod judge;
pub(crate) mod summary;
