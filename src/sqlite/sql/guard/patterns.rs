//! The limit on values for the long statements of a load.

use crate::guard::limits::Limits;
use crate::guard::value_limit::ValueLimit;

/// Selects the limit of a load.
pub(crate) struct Lengths;

impl Lengths {
    /// The limit for a statement that only copies values.
    pub(crate) fn without_patterns(_: &Limits) -> ValueLimit {
        ValueLimit::Copying
    }
}
