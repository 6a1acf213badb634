//! The members of a group: forming it, adding and removing members, and what each has reported.

pub(crate) mod add_member;
pub(crate) mod admin;
pub mod match_index;
pub mod membership;
pub mod progress;
pub mod quorum_space;
