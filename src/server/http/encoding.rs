//! Request and response bodies. Those that rqlite has are compatible with it byte for byte.

pub(crate) mod boolean;
pub(crate) mod cell;
pub(crate) mod changes;
pub mod date;
pub mod duration;
pub mod json;
pub(crate) mod keys;
pub mod output;
pub(crate) mod platform;
pub mod request;
pub mod response;
pub(crate) mod rows;
