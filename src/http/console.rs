//! The web console and the embedded manual.

pub(crate) mod manual;
pub(crate) mod web;
