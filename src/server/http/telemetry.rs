//! Status, health, metrics and traces.

pub(crate) mod certificates;
pub(crate) mod changes;
pub(crate) mod counters;
pub(crate) mod databases;
pub(crate) mod events;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod join_user;
pub(crate) mod latency;
pub(crate) mod metrics;
pub(crate) mod mounts;
pub(crate) mod otlp;
pub(crate) mod report;
pub(crate) mod slow_request;
pub(crate) mod status;
pub(crate) mod variables;
