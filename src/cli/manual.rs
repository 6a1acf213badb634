//! `wallaby help PAGE`: prints a page of the manual in `src/manual`.

use std::io::Write as _;

use wallaby_http::{MANUAL, Page};

/// The reason a page could not be printed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManualError {
    /// No page has this name.
    #[error("unknown manual page `{0}`; available pages:\n\n{index}", index = index())]
    NoPage(String),
    /// Writing to stdout failed.
    #[error("cannot print the page: {0}")]
    Output(#[from] std::io::Error),
}

/// Prints a page.
///
/// # Errors
///
/// The page does not exist, or stdout cannot be written.
pub(crate) fn run(name: &str) -> Result<(), ManualError> {
    let page = Page::find(name).ok_or_else(|| ManualError::NoPage(name.to_owned()))?;
    let json = serde_json::json!({ "name": page.name, "title": page.title(), "text": page.text });
    let text = client::output::select(page.text.trim_end_matches('\n'), &json);
    writeln!(std::io::stdout(), "{text}")?;
    Ok(())
}

/// The table of contents: the name and title of each page, grouped by section.
pub(crate) fn index() -> String {
    let mut lines = Vec::new();
    for section in MANUAL {
        lines.push(format!("  {}", section.title));
        for page in section.pages {
            lines.push(format!("    {:<16} {}", page.name, page.title()));
        }
    }
    lines.join("\n")
}
