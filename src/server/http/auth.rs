//! Authentication, permissions and protection against cross-origin requests.

pub(crate) mod basic;
pub(crate) mod bearer;
pub(crate) mod error;
pub(crate) mod origin;
pub mod password;
pub mod users;
