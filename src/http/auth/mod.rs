//! Authentication, permissions and protection against cross-origin requests.

pub(crate) mod caller;
pub(crate) mod origin;
pub mod password;
pub mod users;
