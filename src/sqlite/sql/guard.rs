//! What a client's statement may do, and how much time and memory it may take.

pub(crate) mod action;
pub(crate) mod authorizer;
pub(crate) mod cancellation;
pub(crate) mod denial;
pub(crate) mod limits;
pub(crate) mod pragmas;
pub(crate) mod run_time;
mod schema_timer;
pub(crate) mod shadow_protection;
mod time_slices;
pub(crate) mod value_limit;
pub mod watchdog;
pub(crate) mod wide_calls;
