//! Shared code for the development tools: the load generator and its baselines.

pub mod bench;

pub use check::BoxError;
