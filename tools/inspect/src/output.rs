//! Output formatting, as aligned text or as one JSON object per line. Both formats are generated
//! from the same rows, so they have the same fields.

use std::fmt::Display;
use std::io::Write;

use serde_json::{Map, Value as Json, json};

use super::error::CommandResult;

/// A field's value.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Absent,
    Flag(bool),
    List(Vec<Self>),
    Number(u64),
    /// Separate text and JSON representations. The text may be abbreviated.
    Rich(String, Json),
    Signed(i64),
    Text(String),
}

impl Value {
    fn json(&self) -> Json {
        match self {
            Self::Absent => Json::Null,
            Self::Flag(flag) => json!(flag),
            Self::List(values) => values.iter().map(Self::json).collect(),
            Self::Number(number) => json!(number),
            Self::Rich(_, json) => json.clone(),
            Self::Signed(number) => json!(number),
            Self::Text(text) => json!(text),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Absent => "-".to_owned(),
            Self::Flag(flag) => if *flag { "yes" } else { "no" }.to_owned(),
            Self::List(values) => {
                let texts: Vec<String> = values.iter().map(Self::text).collect();
                texts.join(", ")
            }
            Self::Number(number) => number.to_string(),
            Self::Signed(number) => number.to_string(),
            Self::Rich(text, _) | Self::Text(text) => printable(text),
        }
    }

    const fn is_number(&self) -> bool {
        matches!(self, Self::Number(_) | Self::Signed(_) | Self::Absent)
    }
}

/// Escapes control characters, so that file contents cannot inject terminal escape sequences.
fn printable(text: &str) -> String {
    let show = |c: char| {
        if c.is_control() {
            c.escape_default().collect::<String>()
        } else {
            c.to_string()
        }
    };
    text.chars().map(show).collect()
}

impl From<bool> for Value {
    fn from(flag: bool) -> Self {
        Self::Flag(flag)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Signed(number)
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<u32> for Value {
    fn from(number: u32) -> Self {
        Self::Number(number.into())
    }
}

impl From<u16> for Value {
    fn from(number: u16) -> Self {
        Self::Number(number.into())
    }
}

impl From<usize> for Value {
    fn from(number: usize) -> Self {
        Self::Number(number as u64)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl<T: Into<Self>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Absent, Into::into)
    }
}

impl<T: Into<Self>> From<Vec<T>> for Value {
    fn from(values: Vec<T>) -> Self {
        Self::List(values.into_iter().map(Into::into).collect())
    }
}

/// The colour of a row when colours are enabled.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Style {
    Added,
    Bad,
    Faint,
    #[default]
    Plain,
    Removed,
}

/// An output object with a kind and named fields.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Row {
    pub(super) kind: &'static str,
    pub(super) fields: Vec<(&'static str, Value)>,
    pub(super) style: Style,
}

impl Row {
    pub(super) fn new(kind: &'static str) -> Self {
        Self {
            kind,
            fields: Vec::new(),
            style: Style::Plain,
        }
    }

    pub(super) fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((name, value.into()));
        self
    }

    pub(super) fn styled(mut self, style: Style) -> Self {
        self.style = style;
        self
    }
}

/// The output format.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Format {
    /// One JSON object per line.
    Json,
    /// Aligned columns.
    Text {
        /// Whether to emit ANSI colour codes.
        colour: bool,
    },
}

/// Prints rows and tracks whether corruption or a difference was reported.
pub(super) struct Printer<'a> {
    out: &'a mut dyn Write,
    format: Format,
    /// Buffered rows of the current table.
    table: Vec<Row>,
    /// Column widths of the part of the current table that is already written.
    widths: Vec<usize>,
    /// The kind of the last table written; `None` if nothing has been written.
    last: Option<&'static str>,
    /// While capturing, rows are collected here instead of being printed.
    captured: Option<Vec<Row>>,
    found: bool,
}

impl<'a> Printer<'a> {
    pub(super) fn new(out: &'a mut dyn Write, format: Format) -> Self {
        Self {
            out,
            format,
            table: Vec::new(),
            widths: Vec::new(),
            last: None,
            captured: None,
            found: false,
        }
    }

    /// Starts collecting rows instead of printing them.
    pub(super) fn start_capture(&mut self) {
        self.captured = Some(Vec::new());
    }

    /// Stops collecting and returns the collected rows.
    pub(super) fn finish_capture(&mut self) -> Vec<Row> {
        self.captured.take().unwrap_or_default()
    }

    /// Whether corruption or a difference was reported.
    pub(super) fn found(&self) -> bool {
        self.found
    }

    /// Flushes all buffered output.
    pub(super) fn finish(&mut self) -> CommandResult<()> {
        self.flush()?;
        Ok(self.out.flush()?)
    }

    /// Prints one object with one field per line.
    pub(super) fn details(&mut self, row: &Row) -> CommandResult<()> {
        if let Some(captured) = &mut self.captured {
            captured.push(row.clone());
            return Ok(());
        }
        self.flush()?;
        let Format::Text { colour } = self.format else {
            return self.line(row);
        };
        if self.last.is_some() {
            writeln!(self.out)?;
        }
        self.last = Some("");
        writeln!(self.out, "{}", paint(row.kind, BOLD, colour))?;
        let width = row.fields.iter().map(|field| field.0.len()).max();
        let width = width.unwrap_or(0);
        for (name, value) in &row.fields {
            let text = value.text();
            let text = match row.style {
                Style::Bad => paint(&text, RED, colour),
                _ => text,
            };
            writeln!(self.out, "  {:width$}  {text}", name.replace('_', " "))?;
        }
        Ok(())
    }

    /// Prints an object as a table row.
    pub(super) fn row(&mut self, row: Row) -> CommandResult<()> {
        if let Some(captured) = &mut self.captured {
            captured.push(row);
            return Ok(());
        }
        if self.format == Format::Json {
            return self.line(&row);
        }
        let fits = |last: &Row| {
            let names = |row: &Row| row.fields.iter().map(|field| field.0).collect::<Vec<_>>();
            last.kind == row.kind && names(last) == names(&row)
        };
        if self.table.last().is_some_and(|last| !fits(last)) {
            self.flush()?;
        }
        self.table.push(row);
        if self.table.len() >= ROWS_BUFFERED_MAX {
            self.write_table()?;
        }
        Ok(())
    }

    /// Prints an informational message.
    pub(super) fn note(&mut self, text: impl Display) -> CommandResult<()> {
        self.message("note", &text.to_string(), YELLOW)
    }

    /// Reports corruption, which results in exit code 1.
    pub(super) fn corruption(&mut self, text: impl Display) -> CommandResult<()> {
        self.found = true;
        self.message("corruption", &text.to_string(), RED)
    }

    /// Records that the inputs differ, which results in exit code 1.
    pub(super) fn mark_different(&mut self) {
        self.found = true;
    }

    fn message(&mut self, kind: &'static str, text: &str, colour_code: &str) -> CommandResult<()> {
        self.flush()?;
        let Format::Text { colour } = self.format else {
            return self.line(&Row::new(kind).with("text", text));
        };
        self.last = Some("");
        writeln!(
            self.out,
            "{}: {}",
            paint(kind, colour_code, colour),
            printable(text)
        )?;
        Ok(())
    }

    fn line(&mut self, row: &Row) -> CommandResult<()> {
        let mut object = Map::new();
        object.insert("kind".to_owned(), json!(row.kind));
        for (name, value) in &row.fields {
            object.insert((*name).to_owned(), value.json());
        }
        writeln!(self.out, "{}", Json::Object(object))?;
        Ok(())
    }

    fn flush(&mut self) -> CommandResult<()> {
        self.write_table()?;
        self.widths.clear();
        Ok(())
    }

    /// Writes the buffered rows without ending the table.
    fn write_table(&mut self) -> CommandResult<()> {
        let Format::Text { colour } = self.format else {
            return Ok(());
        };
        let rows = std::mem::take(&mut self.table);
        let Some(first) = rows.first() else {
            return Ok(());
        };
        let names = first.fields.iter().map(|field| field.0.replace('_', " "));
        let names: Vec<String> = names.collect();
        let texts = |row: &Row| row.fields.iter().map(|field| field.1.text()).collect();
        let cells: Vec<Vec<String>> = rows.iter().map(texts).collect();
        let is_new = self.widths.is_empty();
        if is_new {
            self.widths = names.iter().map(String::len).collect();
        }
        for line in &cells {
            for (width, cell) in self.widths.iter_mut().zip(line) {
                *width = (*width).max(cell.chars().count()).min(COLUMN_CHARS_MAX);
            }
        }
        let right: Vec<bool> = (0..names.len())
            .map(|column| rows.iter().all(|row| row.fields[column].1.is_number()))
            .collect();
        if is_new {
            if self.last.is_some() {
                writeln!(self.out)?;
            }
            writeln!(self.out, "{}", paint(first.kind, BOLD, colour))?;
            let line = self.aligned(&names, &right);
            writeln!(self.out, "{}", paint(&line, FAINT, colour))?;
        }
        self.last = Some(first.kind);
        for (row, cells) in rows.iter().zip(&cells) {
            let line = self.aligned(cells, &right);
            let code = match row.style {
                Style::Added => GREEN,
                Style::Bad | Style::Removed => RED,
                Style::Faint => FAINT,
                Style::Plain => "",
            };
            writeln!(self.out, "{}", paint(&line, code, colour))?;
        }
        Ok(())
    }

    fn aligned(&self, cells: &[String], right: &[bool]) -> String {
        let mut line = String::new();
        for ((cell, width), right) in cells.iter().zip(&self.widths).zip(right) {
            line.push_str("  ");
            let gap = " ".repeat(width.saturating_sub(cell.chars().count()));
            if *right {
                line.push_str(&gap);
            }
            line.push_str(cell);
            if !*right {
                line.push_str(&gap);
            }
        }
        line.trim_end().to_owned()
    }
}

fn paint(text: &str, code: &str, colour: bool) -> String {
    if colour && !code.is_empty() {
        format!("\x1b[{code}m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}

/// Formats a number as 32 hexadecimal digits.
pub(super) fn hex128(number: u128) -> String {
    format!("{number:032x}")
}

/// Formats bytes as hexadecimal digits.
pub(super) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Tables are flushed after this many rows, to bound memory use.
const ROWS_BUFFERED_MAX: usize = 1000;
/// The maximum column width. A wider cell is printed in full but does not widen its column.
const COLUMN_CHARS_MAX: usize = 60;

const BOLD: &str = "1";
const FAINT: &str = "2";
const GREEN: &str = "32";
const RED: &str = "31";
const YELLOW: &str = "33";
