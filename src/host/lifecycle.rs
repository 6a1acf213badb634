//! The life of this node's replicas.
#![expect(dead_code, reason = "the host does not drive the machine yet")]

mod eviction;
mod machine;
