//! The manual: the pages of `src/manual`, as they are.

use std::io::Write as _;

use wallaby_http::MANUAL;

/// There is no such page.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManualError {
    /// Nothing has this name.
    #[error("there is no page `{0}`; there are: {names}", names = names())]
    NoPage(String),
    /// It could not be written.
    #[error("the page cannot be written: {0}")]
    Output(#[from] std::io::Error),
}

/// Prints a page.
///
/// # Errors
///
/// There is none of this name, or nobody takes it.
pub(crate) fn run(name: &str) -> Result<(), ManualError> {
    let page = MANUAL.iter().find(|(known, _)| *known == name);
    let (_, text) = page.ok_or_else(|| ManualError::NoPage(name.to_owned()))?;
    std::io::stdout().write_all(text.as_bytes())?;
    Ok(())
}

/// The names of all pages, in a sentence.
pub(crate) fn names() -> String {
    MANUAL.map(|(name, _)| name).join(", ")
}
