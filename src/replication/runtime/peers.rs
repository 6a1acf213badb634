//! Requests between nodes, and their encoding.

pub mod call;
pub mod message;
