//! The HTTP server: listener, connections, TLS, routing and request limits.

pub(crate) mod activity;
pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod connection;
pub(crate) mod delivery;
pub(crate) mod failure;
pub(crate) mod forward;
pub(crate) mod options;
pub mod parameters;
pub(crate) mod redirect;
pub(crate) mod repoll;
pub(crate) mod respond;
pub(crate) mod router;
pub mod routes;
pub(crate) mod selection;
pub(crate) mod serve;
pub(crate) mod state;
pub(crate) mod strict_url;
pub(crate) mod tls;
pub(crate) mod tunnel;
