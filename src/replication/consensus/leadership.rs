//! Who leads a group: elections, heartbeats, confirming the leader, and giving up leadership.

pub(crate) mod disk_monitor;
pub(crate) mod election;
pub mod host_heartbeats;
pub(crate) mod leader_contact;
pub(crate) mod liveness;
pub mod resignation;
pub mod rounds;
pub mod slow_disk;
pub mod successor;
pub mod transfer;
