//! The embedded manual (`src/manual`) and its HTML rendering for the console.

use pulldown_cmark::{Alignment, CowStr, Event, Options, Parser, Tag, html};

/// A group of pages in the manual's index.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    /// The heading of the group.
    pub title: &'static str,
    /// The pages, in reading order.
    pub pages: &'static [Page],
}

/// A page of the manual.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// The name in `wallaby help NAME` and in the console's URL.
    pub name: &'static str,
    /// The Markdown source.
    pub text: &'static str,
}

impl Page {
    /// Returns the page with this name.
    #[must_use]
    pub fn find(name: &str) -> Option<Self> {
        let mut pages = MANUAL.iter().flat_map(|section| section.pages);
        pages.find(|page| page.name == name).copied()
    }

    /// The heading on the page's first line.
    #[must_use]
    pub fn title(&self) -> &'static str {
        let line = self.text.lines().next().unwrap_or_default();
        line.trim_start_matches("# ")
    }
}

macro_rules! embed {
    ($name:literal) => {
        Page {
            name: $name,
            text: include_str!(concat!("../../manual/", $name, ".md")),
        }
    };
}

/// The manual's table of contents.
pub const MANUAL: &[Section] = &[
    Section {
        title: "Quick start",
        pages: &[embed!("quickstart"), embed!("install")],
    },
    Section {
        title: "Applications",
        pages: &[
            embed!("libsql"),
            embed!("transactions"),
            embed!("prisma"),
            embed!("drizzle"),
            embed!("gorm"),
            embed!("sqlalchemy"),
            embed!("tenants"),
            embed!("mount"),
            embed!("mount-reference"),
            embed!("changes"),
            embed!("webhook"),
        ],
    },
    Section {
        title: "Guides",
        pages: &[
            embed!("cluster"),
            embed!("kubernetes"),
            embed!("shell"),
            embed!("console"),
            embed!("security"),
            embed!("proxy"),
            embed!("monitoring"),
            embed!("backup"),
            embed!("archive"),
            embed!("recovery"),
            embed!("upgrade"),
            embed!("rqlite"),
        ],
    },
    Section {
        title: "Reference",
        pages: &[
            embed!("endpoints"),
            embed!("responses"),
            embed!("consistency"),
            embed!("databases"),
            embed!("flags"),
            embed!("limits"),
            embed!("platforms"),
            embed!("versions"),
            embed!("performance"),
            embed!("comparison"),
        ],
    },
    Section {
        title: "Internals",
        pages: &[
            embed!("architecture"),
            embed!("files"),
            embed!("inspect"),
            embed!("tests"),
            embed!("source"),
        ],
    },
];

/// Renders a page as HTML. An empty name selects the quick start. Returns `None` for an unknown
/// name.
pub(crate) fn page(name: &str) -> Option<String> {
    let name = if name.is_empty() { "quickstart" } else { name };
    let text = Page::find(name)?.text;
    let mut body = String::new();
    let events = Parser::new_ext(text, Options::ENABLE_TABLES).map(linked);
    html::push_html(&mut body, events.map(unaligned));
    let frame = include_str!("assets/manual.html").replace("{pages}", &sidebar(name));
    Some(frame.replace("{text}", &body))
}

/// Renders the table of contents, with the page named `current` highlighted.
fn sidebar(current: &str) -> String {
    let mut lines = Vec::new();
    for section in MANUAL {
        lines.push(format!("<h3>{}</h3>", section.title));
        for page in section.pages {
            let name = page.name;
            let title = page.title();
            let mark = if name == current {
                " aria-current=\"page\""
            } else {
                ""
            };
            lines.push(format!("<a href=\"{name}\"{mark}>{title}</a>"));
        }
    }
    lines.join("\n")
}

/// Removes the alignment of table columns. It is rendered as inline styles, which the console's
/// Content Security Policy forbids.
fn unaligned(mut event: Event<'_>) -> Event<'_> {
    if let Event::Start(Tag::Table(columns)) = &mut event {
        columns.fill(Alignment::None);
    }
    event
}

/// Turns the code spans `wallaby help PAGE` and `/openapi.yaml` into links.
fn linked(event: Event<'_>) -> Event<'_> {
    let named = match &event {
        Event::Code(code) if &**code == "/openapi.yaml" => {
            let link = format!("<a href=\"../..{code}\"><code>{code}</code></a>");
            return Event::InlineHtml(CowStr::from(link));
        }
        Event::Code(code) => code.strip_prefix("wallaby help "),
        _ => None,
    };
    match named.filter(|name| Page::find(name).is_some()) {
        Some(name) => {
            let link = format!("<a href=\"{name}\"><code>wallaby help {name}</code></a>");
            Event::InlineHtml(CowStr::from(link))
        }
        None => event,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_tables_have_no_inline_styles() {
        let events = Parser::new_ext("| a |\n|---:|\n| 1 |", Options::ENABLE_TABLES);
        let mut body = String::new();
        html::push_html(&mut body, events.map(unaligned));
        assert!(body.contains("<td>1</td>"), "{body}");
    }
}
