//! Formats query results in the selected output mode.

use std::collections::HashSet;
use std::fmt::Write as _;

use serde_json::Value;

use super::grid;
use super::mode::Mode;
use super::syntax::identifier;
use super::value::{Cell, Rows};

/// The output settings.
#[derive(Clone, Debug)]
pub(super) struct Format {
    pub(super) mode: Mode,
    /// Whether column names are shown, in modes where they are optional. `None` uses the mode's
    /// default.
    pub(super) show_headers: Option<bool>,
    /// Overrides the text printed in place of NULL.
    pub(super) null: Option<String>,
    /// Overrides the mode's column separator.
    pub(super) separator: Option<String>,
    /// The table name in `insert` mode.
    pub(super) table: String,
}

impl Format {
    pub(super) fn new(mode: Mode) -> Self {
        Self {
            mode,
            show_headers: None,
            null: None,
            separator: None,
            table: "table".to_owned(),
        }
    }

    /// The effective column separator.
    pub(super) fn separator(&self) -> &str {
        self.separator.as_deref().unwrap_or(self.mode.separator())
    }

    /// The text for NULL in output that is not drawn for a terminal.
    fn null(&self) -> &str {
        self.null.as_deref().unwrap_or_default()
    }

    /// Formats a result that has rows, as `sqlite3` does.
    pub(super) fn text(&self, rows: &Rows) -> String {
        match self.mode {
            Mode::Box | Mode::Column | Mode::Markdown | Mode::Table => {
                let plain = |cell: &Cell| match self.mode {
                    // A renderer would drop the cells that a bar pushes out of the row.
                    Mode::Markdown => cell.plain(self.null()).replace('|', "\\|"),
                    _ => cell.plain(self.null()).into_owned(),
                };
                let cells = rows.cells.iter().map(|row| row.iter().map(plain).collect());
                grid::draw(self, &rows.headers, cells, None)
            }
            Mode::Csv | Mode::List | Mode::Quote | Mode::Tabs => self.lines(rows),
            Mode::Insert => self.inserts(rows),
            Mode::Json => objects(rows),
            Mode::Line => self.pairs(rows),
        }
    }

    /// One line per row, with separators between the values.
    fn lines(&self, rows: &Rows) -> String {
        let headers: Vec<_> = rows
            .headers
            .iter()
            .map(|header| Cell::Text(header.clone()))
            .collect();
        let head = (self.show_headers == Some(true)).then_some(&headers);
        let mut out = String::new();
        for row in head.into_iter().chain(&rows.cells) {
            for (position, cell) in row.iter().enumerate() {
                out.push_str(if position > 0 { self.separator() } else { "" });
                match (self.mode, cell) {
                    (Mode::Csv, Cell::Null) => out.push_str(self.null()),
                    (Mode::Csv, Cell::Real(_)) => self.quote(&mut out, &cell.literal()),
                    (Mode::Csv, _) => self.quote(&mut out, &cell.plain("")),
                    (Mode::Quote, _) => out.push_str(&cell.literal()),
                    _ => out.push_str(&cell.plain(self.null())),
                }
            }
            out.push('\n');
        }
        out
    }

    /// Appends a CSV field, quoted if it has special characters. An empty string is also quoted, to
    /// distinguish it from NULL.
    fn quote(&self, out: &mut String, text: &str) {
        let is_harmless = |byte: u8| byte.is_ascii_graphic() && byte != b'"' && byte != b'\'';
        if text.is_empty() || !text.bytes().all(is_harmless) || text.contains(self.separator()) {
            out.push('"');
            out.push_str(&text.replace('"', "\"\""));
            out.push('"');
        } else {
            out.push_str(text);
        }
    }

    /// One INSERT statement per row.
    fn inserts(&self, rows: &Rows) -> String {
        let mut head = format!("INSERT INTO {}", identifier(&self.table));
        if self.show_headers == Some(true) {
            let headers: Vec<_> = rows
                .headers
                .iter()
                .map(|header| identifier(header))
                .collect();
            head = format!("{head}({})", headers.join(","));
        }
        let row = |row: &Vec<Cell>| {
            let literals: Vec<_> = row.iter().map(Cell::literal).collect();
            format!("{head} VALUES({});\n", literals.join(","))
        };
        rows.cells.iter().map(row).collect()
    }

    /// One `name = value` line per column, with a blank line between rows.
    fn pairs(&self, rows: &Rows) -> String {
        const WIDTH_MIN: usize = 5;
        let widths = rows.headers.iter().map(|header| header.chars().count());
        let width = widths.fold(WIDTH_MIN, usize::max);
        let mut out = String::new();
        for (position, row) in rows.cells.iter().enumerate() {
            out.push_str(if position > 0 { "\n" } else { "" });
            for (header, cell) in rows.headers.iter().zip(row) {
                let value = cell.plain(self.null());
                writeln!(out, "{header:>width$} = {value}").expect("writing to a String succeeds");
            }
        }
        out
    }
}

/// A JSON array with one object per line. A repeated column name gets a suffix, because a JSON
/// parser would keep only one of the values.
fn objects(rows: &Rows) -> String {
    let mut taken: HashSet<String> = rows.headers.iter().cloned().collect();
    let mut seen = HashSet::new();
    let mut headers = Vec::new();
    for header in &rows.headers {
        let mut name = header.clone();
        if !seen.insert(header) {
            let mut numbered = (2_usize..).map(|number| format!("{header}_{number}"));
            name = numbered
                .find(|name| taken.insert(name.clone()))
                .unwrap_or(name);
        }
        headers.push(Value::from(name).to_string());
    }
    let object = |row: &Vec<Cell>| {
        let pairs = headers.iter().zip(row);
        let pairs: Vec<_> = pairs
            .map(|(header, cell)| format!("{header}:{}", cell.json()))
            .collect();
        format!("{{{}}}", pairs.join(","))
    };
    let objects: Vec<_> = rows.cells.iter().map(object).collect();
    format!("[{}]\n", objects.join(",\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_match_sqlite3() {
        let text = |text: &str| Cell::Text(text.to_owned());
        let result = Rows {
            headers: vec!["a".to_owned(), "b c".to_owned()],
            cells: vec![
                vec![Cell::Integer(1), text("x y")],
                vec![Cell::Integer(22), Cell::Null],
                vec![Cell::Integer(3), text("")],
            ],
            ..Rows::default()
        };
        for (mode, expected) in [
            (Mode::List, "1|x y\n22|-\n3|\n"),
            (Mode::Tabs, "1\tx y\n22\t-\n3\t\n"),
            (Mode::Csv, "1,\"x y\"\n22,-\n3,\"\"\n"),
            (Mode::Quote, "1,'x y'\n22,NULL\n3,''\n"),
            (
                Mode::Json,
                "[{\"a\":1,\"b c\":\"x y\"},\n{\"a\":22,\"b c\":null},\n{\"a\":3,\"b c\":\"\"}]\n",
            ),
            (
                Mode::Line,
                "    a = 1\n  b c = x y\n\n    a = 22\n  b c = -\n\n    a = 3\n  b c = \n",
            ),
            (
                Mode::Insert,
                "INSERT INTO \"table\" VALUES(1,'x y');\nINSERT INTO \"table\" VALUES(22,NULL);\n\
                 INSERT INTO \"table\" VALUES(3,'');\n",
            ),
            (Mode::Column, "a   b c\n--  ---\n1   x y\n22  -\n3\n"),
            (
                Mode::Table,
                "+----+-----+\n| a  | b c |\n+----+-----+\n| 1  | x y |\n| 22 | -   |\n\
                 | 3  |     |\n+----+-----+\n",
            ),
            (
                Mode::Markdown,
                "| a  | b c |\n|----|-----|\n| 1  | x y |\n| 22 | -   |\n| 3  |     |\n",
            ),
        ] {
            let null = Some("-".to_owned());
            assert_eq!(
                Format {
                    null,
                    ..Format::new(mode)
                }
                .text(&result),
                expected,
                "{mode:?}"
            );
        }
        let titled = Format {
            show_headers: Some(true),
            ..Format::new(Mode::Csv)
        };
        assert!(titled.text(&result).starts_with("a,\"b c\"\n1,"));
    }
}
