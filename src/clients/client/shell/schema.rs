//! Schema queries for `.tables`, `.indexes`, `.schema` and tab completion.

use std::collections::BTreeMap;

use super::session::Session;
use super::syntax::literal;
use super::transaction::State;
use crate::error::ClientError;
use crate::escape::escape;

/// Column names by table or view.
pub(super) type Names = BTreeMap<String, Vec<String>>;

/// Lists the tables and views that match a LIKE pattern.
pub(super) fn tables(session: &mut Session, pattern: Option<&str>) -> Result<(), ClientError> {
    let pattern = literal(pattern.unwrap_or("%"));
    list(
        session,
        &format!("type IN ('table', 'view') AND name LIKE {pattern}"),
    )
}

/// Lists the indexes of the tables that match a LIKE pattern.
pub(super) fn indexes(session: &mut Session, pattern: Option<&str>) -> Result<(), ClientError> {
    let pattern = literal(pattern.unwrap_or("%"));
    list(
        session,
        &format!("type = 'index' AND tbl_name LIKE {pattern}"),
    )
}

/// Prints the CREATE statements of the tables that match a LIKE pattern, and of their indexes and
/// triggers.
pub(super) fn schema(session: &mut Session, pattern: Option<&str>) -> Result<(), ClientError> {
    let pattern = literal(pattern.unwrap_or("%"));
    let objects = objects(session);
    let rows = session.query(&format!(
        "SELECT sql || ';' || char(10) FROM {objects} WHERE sql IS NOT NULL AND tbl_name LIKE \
         {pattern} ORDER BY rowid"
    ))?;
    let text: String = rows.iter().filter_map(|row| row[0].as_text()).collect();
    session.show(&text)
}

/// Fetches the names for tab completion. Returns no names if the query fails.
pub(super) fn names(session: &mut Session) -> Names {
    let columns = format!(
        "SELECT m.name, p.name FROM sqlite_schema AS m, pragma_table_info(m.name) AS p WHERE \
         m.type IN ('table', 'view') LIMIT {NAMES_MAX}"
    );
    // Level `none` also works while there is no leader.
    let rows = session.query_at_level("none", &columns);
    let mut names = Names::new();
    for row in rows.unwrap_or_default() {
        if let (Some(table), Some(column)) = (row[0].as_text(), row[1].as_text()) {
            names
                .entry(escape(table).into_owned())
                .or_default()
                .push(escape(column).into_owned());
        }
    }
    names
}

/// Prints names in columns, top to bottom and then left to right, like `sqlite3` and `ls`.
fn list(session: &mut Session, condition: &str) -> Result<(), ClientError> {
    let objects = objects(session);
    let rows = session.query(&format!(
        "SELECT name FROM {objects} WHERE {condition} AND name NOT LIKE 'sqlite\\_%' ESCAPE \
         '\\' ORDER BY name"
    ))?;
    let names: Vec<&str> = rows.iter().filter_map(|row| row[0].as_text()).collect();
    session.show(&in_columns(&names, session.output.width().unwrap_or(80)))
}

/// The schema table. Temporary objects exist only inside a transaction, and follow the others.
fn objects(session: &Session) -> &'static str {
    if session.state() == State::Open {
        "(SELECT rowid AS rowid, * FROM sqlite_schema \
         UNION ALL SELECT rowid + (1 << 32), * FROM sqlite_temp_schema)"
    } else {
        "sqlite_schema"
    }
}

fn in_columns(names: &[&str], line_width: usize) -> String {
    let width = names
        .iter()
        .map(|name| name.chars().count())
        .max()
        .unwrap_or(0);
    let lines = names.len().div_ceil((line_width / (width + 2)).max(1));
    let line = |line: usize| {
        let names = names.iter().skip(line).step_by(lines);
        let names: Vec<_> = names.map(|name| format!("{name:width$}")).collect();
        names.join("  ").trim_end().to_owned() + "\n"
    };
    (0..lines).map(line).collect()
}

const NAMES_MAX: usize = 20_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fill_the_line_width() {
        assert_eq!(in_columns(&[], 80), "");
        assert_eq!(in_columns(&["a", "bcd", "e"], 80), "a    bcd  e\n");
        let long = "x".repeat(30);
        assert_eq!(
            in_columns(&[&long, "b", "c"], 80),
            format!("{long}  c\nb\n")
        );
    }
}
