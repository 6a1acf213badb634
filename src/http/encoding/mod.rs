//! Request and response bodies, compatible with rqlite's byte for byte.

pub(crate) mod cell;
pub mod date;
pub mod duration;
pub mod json;
pub mod request;
pub mod response;
