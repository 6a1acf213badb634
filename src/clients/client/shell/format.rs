//! Formats query results in the selected output mode.

use std::fmt::Write as _;

use serde_json::Value;

use super::grid;
use super::mode::Mode;
use super::syntax::identifier;
use super::value::Cell;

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

/// The result set of one statement.
pub(super) struct Rows<'a> {
    pub(super) headers: Vec<&'a str>,
    pub(super) cells: Vec<Vec<Cell<'a>>>,
}

impl<'a> Rows<'a> {
    pub(super) fn new(result: &'a Value) -> Self {
        let texts = |name: &str| -> Vec<&'a str> {
            let texts = result[name].as_array().into_iter().flatten();
            texts
                .map(|text| text.as_str().unwrap_or_default())
                .collect()
        };
        let types = texts("types");
        let row = |row: &'a Value| {
            let values = row.as_array().into_iter().flatten().zip(&types);
            values
                .map(|(value, type_name)| Cell::new(value, type_name))
                .collect()
        };
        let rows = result["values"].as_array().into_iter().flatten();
        Self {
            headers: texts("columns"),
            cells: rows.map(row).collect(),
        }
    }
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
    pub(super) fn text(&self, result: &Value) -> String {
        let rows = Rows::new(result);
        match self.mode {
            Mode::Box | Mode::Column | Mode::Markdown | Mode::Table => {
                let plain = |cell: &Cell<'_>| cell.plain(self.null()).into_owned();
                let cells = rows.cells.iter().map(|row| row.iter().map(plain).collect());
                grid::draw(self, &rows.headers, cells, None)
            }
            Mode::Csv | Mode::List | Mode::Quote | Mode::Tabs => self.lines(&rows),
            Mode::Insert => self.inserts(&rows),
            Mode::Json => objects(&rows),
            Mode::Line => self.pairs(&rows),
        }
    }

    /// One line per row, with separators between the values.
    fn lines(&self, rows: &Rows<'_>) -> String {
        let headers: Vec<_> = rows
            .headers
            .iter()
            .map(|header| Cell::Text(header))
            .collect();
        let head = (self.show_headers == Some(true)).then_some(&headers);
        let mut out = String::new();
        for row in head.into_iter().chain(&rows.cells) {
            for (position, cell) in row.iter().enumerate() {
                out.push_str(if position > 0 { self.separator() } else { "" });
                match (self.mode, cell) {
                    (Mode::Csv, Cell::Null) => out.push_str(self.null()),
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
    fn inserts(&self, rows: &Rows<'_>) -> String {
        let mut head = format!("INSERT INTO {}", identifier(&self.table));
        if self.show_headers == Some(true) {
            let headers: Vec<_> = rows
                .headers
                .iter()
                .map(|header| identifier(header))
                .collect();
            head = format!("{head}({})", headers.join(","));
        }
        let row = |row: &Vec<Cell<'_>>| {
            let literals: Vec<_> = row.iter().map(Cell::literal).collect();
            format!("{head} VALUES({});\n", literals.join(","))
        };
        rows.cells.iter().map(row).collect()
    }

    /// One `name = value` line per column, with a blank line between rows.
    fn pairs(&self, rows: &Rows<'_>) -> String {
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

/// A JSON array with one object per line.
fn objects(rows: &Rows<'_>) -> String {
    let headers = rows
        .headers
        .iter()
        .map(|header| Value::from(*header).to_string());
    let headers: Vec<String> = headers.collect();
    let object = |row: &Vec<Cell<'_>>| {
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
    use serde_json::json;

    use super::*;

    #[test]
    fn modes_match_sqlite3() {
        let result = json!({ "columns": ["a", "b c"], "types": ["integer", "text"],
            "values": [[1, "x y"], [22, null], [3, ""]] });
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
