//! What SQLite asks the authorizer to allow.

use std::ffi::c_int;

/// The arguments of an authorizer callback (`sqlite3_set_authorizer`).
pub(crate) struct Action<'a> {
    /// The action code.
    pub(crate) code: c_int,
    /// The first argument; its meaning depends on the code.
    pub(crate) first: Option<&'a [u8]>,
    /// The second argument.
    pub(crate) second: Option<&'a [u8]>,
    /// The schema: `main`, `temp`, ...
    pub(crate) database: Option<&'a [u8]>,
    /// Whether the action belongs to a trigger or a view that the statement uses.
    pub(crate) is_in_trigger: bool,
}
