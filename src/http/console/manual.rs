//! The manual: the pages of `src/manual`, and how the console shows them.

use pulldown_cmark::{CowStr, Event, Options, Parser, html};

/// Each page by its name, as text.
pub const MANUAL: [(&str, &str); 23] = [
    ("responses", include_str!("../../manual/responses.md")),
    ("architecture", include_str!("../../manual/architecture.md")),
    ("archive", include_str!("../../manual/archive.md")),
    ("backup", include_str!("../../manual/backup.md")),
    ("versions", include_str!("../../manual/versions.md")),
    ("cluster", include_str!("../../manual/cluster.md")),
    ("comparison", include_str!("../../manual/comparison.md")),
    ("endpoints", include_str!("../../manual/endpoints.md")),
    ("files", include_str!("../../manual/files.md")),
    ("flags", include_str!("../../manual/flags.md")),
    ("inspect", include_str!("../../manual/inspect.md")),
    ("install", include_str!("../../manual/install.md")),
    ("limits", include_str!("../../manual/limits.md")),
    ("recovery", include_str!("../../manual/recovery.md")),
    ("rqlite", include_str!("../../manual/rqlite.md")),
    ("security", include_str!("../../manual/security.md")),
    ("shell", include_str!("../../manual/shell.md")),
    ("source", include_str!("../../manual/source.md")),
    ("performance", include_str!("../../manual/performance.md")),
    ("quickstart", include_str!("../../manual/quickstart.md")),
    ("tests", include_str!("../../manual/tests.md")),
    ("upgrade", include_str!("../../manual/upgrade.md")),
    ("monitoring", include_str!("../../manual/monitoring.md")),
];

/// A page as HTML; without a name the one to begin with. `None`: there is none of this name.
pub(crate) fn page(name: &str) -> Option<String> {
    let name = if name.is_empty() { "cluster" } else { name };
    let text = text_of(name)?;
    let mut body = String::new();
    let events = Parser::new_ext(text, Options::ENABLE_TABLES).map(linked);
    html::push_html(&mut body, events);
    let entry = |(page, text): &(&str, &str)| {
        let title = text.lines().next().unwrap_or_default();
        let title = title.trim_start_matches("# ");
        let current = if *page == name {
            " aria-current=\"page\""
        } else {
            ""
        };
        format!("<a href=\"{page}\"{current}>{title}</a>")
    };
    let pages: String = MANUAL.iter().map(entry).collect();
    let frame = include_str!("assets/manual.html");
    Some(frame.replace("{pages}", &pages).replace("{text}", &body))
}

fn text_of(name: &str) -> Option<&'static str> {
    let page = MANUAL.iter().find(|(known, _)| *known == name);
    page.map(|(_, text)| *text)
}

/// `wallaby help PAGE` leads to that page.
fn linked(event: Event<'_>) -> Event<'_> {
    let named = match &event {
        Event::Code(code) => code.strip_prefix("wallaby help "),
        _ => None,
    };
    match named.filter(|name| text_of(name).is_some()) {
        Some(name) => {
            let link = format!("<a href=\"{name}\"><code>wallaby help {name}</code></a>");
            Event::InlineHtml(CowStr::from(link))
        }
        None => event,
    }
}
