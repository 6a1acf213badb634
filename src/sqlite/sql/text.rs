//! SQL as text, without a database.

pub(crate) mod long_literals;
pub(crate) mod normalize;
pub(crate) mod quotes;
pub(crate) mod splitter;
pub(crate) mod syntax;
pub(crate) mod tokens;
