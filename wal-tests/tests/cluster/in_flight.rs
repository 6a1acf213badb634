//! The outcome of an in-flight proposal, and of the requests queued behind it, when links fail.

pub(crate) mod catch_up;
pub(crate) mod discard;
pub(crate) mod fixture;
mod keep;
mod stale;
