//! The web console and the embedded manual.

pub(crate) mod manual;
pub(crate) mod search;
pub(crate) mod topics;
pub(crate) mod user;
pub(crate) mod web;
