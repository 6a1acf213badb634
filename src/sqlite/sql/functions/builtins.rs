//! Defines the functions that Wallaby implements: cancellable versions of LIKE, GLOB and `snippet`,
//! and what libSQL has and SQLite's library lacks: vectors, REGEXP and `generate_series`.

use rusqlite::Connection;

use crate::failure::Failure;
use crate::functions::{like, regexp, series, vector};
use crate::raw;

/// Defines the functions. Extensions that are loaded later can replace them.
pub(crate) fn install(
    connection: &Connection,
    is_interrupted: impl Fn() -> bool + Clone + Send + 'static,
) -> Result<(), Failure> {
    like::install_like(connection, false, is_interrupted.clone())?;
    like::install_glob(connection, is_interrupted.clone())?;
    raw::install_snippet(connection, Box::new(is_interrupted.clone()))?;
    regexp::install(connection, is_interrupted)?;
    series::FUNCTION.install(connection)?;
    vector::install(connection)
}
