//! The handlers of the data and administration endpoints.

pub(crate) mod backup;
pub(crate) mod image;
pub(crate) mod leader;
pub(crate) mod load;
pub mod nodes;
pub(crate) mod promotion;
pub(crate) mod queue;
pub(crate) mod queued;
pub(crate) mod readiness;
pub(crate) mod removal;
pub(crate) mod statements;
pub(crate) mod syntax;
pub(crate) mod under_way;
pub(crate) mod upkeep;
pub(crate) mod write_key;
