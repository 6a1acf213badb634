//! Draws results as tables, for the `box`, `column`, `markdown` and `table` modes.

use comfy_table::{ColumnConstraint, ContentLineStyle, LineStyle, Table, TableStyle, Width};

use super::format::Format;
use super::mode::Mode;

/// The layout of a table that fits a terminal.
pub(super) struct Fit {
    /// The width of each column's content. Longer values wrap.
    pub(super) widths: Vec<u16>,
    /// Whether lines separate the rows, because some rows take several lines.
    pub(super) is_ruled: bool,
}

/// Draws `rows` in the table style of the selected mode.
pub(super) fn draw(
    format: &Format,
    headers: &[impl AsRef<str>],
    rows: impl Iterator<Item = Vec<String>>,
    fit: Option<&Fit>,
) -> String {
    let headers = headers.iter().map(AsRef::as_ref);
    let mut table = Table::new();
    let is_underlined = format.mode == Mode::Column;
    let show_headers = !is_underlined || format.show_headers != Some(false);
    let header_widths = if show_headers {
        table
            .set_header(headers.clone())
            .column_max_content_widths()
    } else {
        Vec::new()
    };
    table.add_rows(rows);
    let widths = fit.map_or_else(
        || table.column_max_content_widths(),
        |layout| layout.widths.clone(),
    );
    let headers = headers.zip(header_widths.iter().zip(&widths));
    let headers: Vec<String> = headers
        .map(|(header, (own, column))| {
            if is_underlined {
                format!("{header}\n{:-<1$}", "", usize::from(*column))
            } else {
                // Centered, rounding to the left as sqlite3 does.
                format!(
                    "{:1$}{header}",
                    "",
                    usize::from(column.saturating_sub(*own) / 2)
                )
            }
        })
        .collect();
    if show_headers {
        table.set_header(headers);
    }
    let is_ruled = fit.is_some_and(|fit| fit.is_ruled);
    table.load_style(match format.mode {
        Mode::Box if is_ruled => BOX.row_separator(BOX_RULE),
        Mode::Table if is_ruled => ASCII.row_separator(LineStyle::new('+', '-', '+', '+')),
        Mode::Box => BOX,
        Mode::Column => TableStyle::new(),
        Mode::Markdown => MARKDOWN,
        _ => ASCII,
    });
    if is_underlined {
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
    }
    if fit.is_some() {
        let padded = widths.iter().map(|width| Width::Fixed(width + 2));
        table.set_constraints(padded.map(ColumnConstraint::Absolute));
    }
    let lines = table.lines().map(|line| line.trim_end().to_owned() + "\n");
    lines.collect()
}

const ASCII: TableStyle = framed(['|', '-', '+'], ['+'; 8]);
const BOX: TableStyle = framed(
    ['\u{2502}', '\u{2500}', '\u{253c}'],
    [
        '\u{250c}', '\u{252c}', '\u{2510}', '\u{251c}', '\u{2524}', '\u{2514}', '\u{2534}',
        '\u{2518}',
    ],
);
const BOX_RULE: LineStyle = LineStyle::new('\u{251c}', '\u{2500}', '\u{253c}', '\u{2524}');
const MARKDOWN: TableStyle = TableStyle::new()
    .header_lines(ContentLineStyle::new('|', '|', '|'))
    .header_separator(LineStyle::new('|', '-', '|', '|'))
    .content_lines(ContentLineStyle::new('|', '|', '|'));

/// Builds a style from the vertical, horizontal and crossing characters, and the eight corners and
/// junctions of the border, left to right and top to bottom.
const fn framed([vertical, horizontal, crossing]: [char; 3], edge: [char; 8]) -> TableStyle {
    TableStyle::new()
        .top_border(LineStyle::new(edge[0], horizontal, edge[1], edge[2]))
        .header_lines(ContentLineStyle::new(vertical, vertical, vertical))
        .header_separator(LineStyle::new(edge[3], horizontal, crossing, edge[4]))
        .content_lines(ContentLineStyle::new(vertical, vertical, vertical))
        .bottom_border(LineStyle::new(edge[5], horizontal, edge[6], edge[7]))
}
