//! Many databases on one cluster. `wal_tests::databases` is the fixture.

mod access;
mod commands;
mod forwarding;
mod heartbeats;
mod lifecycle;
mod neighbours;
mod placement;
mod promises;
mod repair;
mod resources;
mod routing;
mod scrub;
mod sleep;
mod statistics;
mod tenants;
