//! `wallaby help`: lists, prints and searches the pages of the manual in `src/manual`.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use wallaby_client::output;
use wallaby_http::{MANUAL, Page, SearchError, Topic, search_manual};

/// The reason the manual could not be printed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManualError {
    /// The words name no page, and the search found nothing.
    #[error("nothing in the manual matches `{0}`; `wallaby help` lists the pages")]
    NoMatch(String),
    /// The search failed.
    #[error(transparent)]
    Search(#[from] SearchError),
    /// Writing to stdout failed.
    #[error("cannot print the page: {0}")]
    Output(#[from] io::Error),
}

/// Prints the index, the page or topic that `words` name, or the results of a search for them.
///
/// # Errors
///
/// The search fails or finds nothing, or stdout cannot be written.
pub(crate) fn run(words: &[String]) -> Result<(), ManualError> {
    let (text, json) = look_up(&words.join(" "))?;
    let text = output::select(text.trim_end_matches('\n'), &json);
    let is_interactive = io::stdout().is_terminal() && !output::is_json();
    if is_interactive && show_in_pager(std::env::var("PAGER").ok().as_deref(), &text) {
        return Ok(());
    }
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// The output for `query`, as text and as JSON.
fn look_up(query: &str) -> Result<(String, Value), ManualError> {
    if query.is_empty() {
        return Ok((index(), json!({ "help": index() })));
    }
    // The target of a Markdown link is accepted as it is printed.
    let name = match query {
        "docker" => "install#run-with-docker-or-podman".to_owned(),
        _ => query.replace(".md", ""),
    };
    let page = Page::find(&name).map(|page| (page.title(), page.text));
    let topic = || Topic::find(&name).map(|topic| (topic.title.as_str(), topic.text));
    if let Some((title, text)) = page.or_else(topic) {
        return Ok((
            text.to_owned(),
            json!({ "name": name, "title": title, "text": text }),
        ));
    }
    let mut entries = Vec::new();
    let mut results = Vec::new();
    for (topic, excerpt) in search_manual(query)? {
        let name = topic.name();
        entries.push(format!("wallaby help {name}\n    {excerpt}"));
        results.push(json!({ "name": name, "title": topic.title, "excerpt": excerpt }));
    }
    if results.is_empty() {
        return Err(ManualError::NoMatch(query.to_owned()));
    }
    Ok((entries.join("\n\n"), json!({ "results": results })))
}

/// Pipes `text` to the shell command `pager`, by default `less`. Returns whether a pager ran.
fn show_in_pager(pager: Option<&str>, text: &str) -> bool {
    if pager == Some("") {
        return false;
    }
    let mut command = Command::new(pager.map_or("less", |_| "sh"));
    if let Some(pager) = pager {
        command.args(["-c", pager]);
    }
    if std::env::var_os("LESS").is_none() {
        // Exit on Ctrl-C or if the text fits on the screen, and leave the text visible.
        command.env("LESS", "FKX");
    }
    let Ok(mut child) = command.stdin(Stdio::piped()).spawn() else {
        return false;
    };
    if let Some(mut input) = child.stdin.take() {
        // The reader may quit before the end of the text.
        let _ = writeln!(input, "{text}");
    }
    // With these statuses, the shell reports that it could not run the command.
    child
        .wait()
        .is_ok_and(|status| !matches!(status.code(), Some(126 | 127)))
}

/// The table of contents: the name and title of each page, grouped by section.
fn index() -> String {
    let usage = "`wallaby help PAGE` prints a page. `wallaby help WORDS` searches the manual.";
    let mut lines = vec![usage.to_owned()];
    for section in MANUAL {
        lines.push(format!("\n{}", section.title));
        for page in section.pages {
            lines.push(format!("  {:<22} {}", page.name, page.title()));
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_index_pages_and_topics() {
        assert!(look_up("").unwrap().0.contains("  quickstart "));
        assert!(index().lines().all(|line| line.len() < 80));
        for name in ["libsql", "migrations", "docker", "install.md"] {
            assert!(look_up(name).unwrap().0.starts_with('#'), "{name}");
        }
    }

    #[test]
    fn other_words_are_searched() {
        let (text, _) = look_up("PODMAN docker").unwrap();
        assert!(text.starts_with("wallaby help install#run-with-"), "{text}");
        let (text, _) = look_up("database is locked").unwrap();
        assert!(text.lines().nth(1).unwrap().contains("is locked"), "{text}");
        assert!(matches!(look_up("the xyzzy"), Err(ManualError::NoMatch(_))));
    }

    #[test]
    fn pager_receives_the_text_if_it_exists() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pager = format!("cat >'{}'", file.path().display());
        assert!(show_in_pager(Some(&pager), "text"));
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "text\n");
        assert!(!show_in_pager(Some("no-such-pager 2>/dev/null"), "text"));
        assert!(!show_in_pager(Some(""), "text"));
    }
}
