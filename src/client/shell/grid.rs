//! Draws results as tables, for the `box`, `column`, `markdown` and `table` modes.

use comfy_table::{ContentLineStyle, LineStyle, Table, TableStyle};

use super::format::{Format, Rows};
use super::mode::Mode;

/// Draws `rows` in the table style of the selected mode.
pub(super) fn draw(format: &Format, rows: &Rows<'_>) -> String {
    let mut table = Table::new();
    let is_underlined = format.mode == Mode::Column;
    let show_headers = !is_underlined || format.show_headers != Some(false);
    let header_widths = if show_headers {
        table.set_header(&rows.headers).column_max_content_widths()
    } else {
        Vec::new()
    };
    for row in &rows.cells {
        table.add_row(row.iter().map(|cell| cell.plain(&format.null)));
    }
    let widths = table.column_max_content_widths();
    let headers = rows.headers.iter().zip(header_widths.iter().zip(&widths));
    let headers: Vec<String> = headers
        .map(|(header, (own, column))| match is_underlined {
            true => format!("{header}\n{:-<1$}", "", usize::from(*column)),
            // Centered, rounding to the left as sqlite3 does.
            false => format!("{:1$}{header}", "", usize::from((column - own) / 2)),
        })
        .collect();
    if show_headers {
        table.set_header(headers);
    }
    table.load_style(match format.mode {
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
