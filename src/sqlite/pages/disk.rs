//! Calls to the disk: making them durable, and noticing those that are slow or hang.

pub(crate) mod calls;
pub(crate) mod directory;
pub(crate) mod sync_latency;
