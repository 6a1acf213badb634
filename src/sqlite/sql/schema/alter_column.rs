//! libSQL's `ALTER TABLE t ALTER COLUMN c TO definition`, which SQLite does not have.
//!
//! libSQL only edits the schema's text. Here the table is rebuilt with ordinary statements, so the
//! rows are converted and checked, and the change feed carries SQL that SQLite understands. The
//! rows pass through a temporary table of the same name and definition. Most violations are found
//! there, before the database has changed, and no rename rewrites the views and triggers.
//!
//! If only the default changes, the text is edited here too, unless a row depends on the default.

use std::ops::Range;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::guard::authorizer::{Guard, Mode};
use crate::schema::orphans::{ForeignKey, Orphans};
use crate::schema::schema_size;
use crate::schema::{identifier, strings};
use crate::text::tokens::{Token, Tokens};

/// A parsed statement.
#[derive(Debug)]
pub(crate) struct AlterColumn<'s> {
    /// The text of the statement, including its semicolon.
    pub(crate) sql: &'s str,
    schema: Option<String>,
    table: String,
    column: String,
    /// The new definition, which starts with the column's name.
    definition: &'s str,
}

/// Runs one statement of the rebuild with the client's privileges.
pub(crate) type Run<'a> = &'a mut dyn FnMut(String) -> Result<(), Failure>;

impl<'s> AlterColumn<'s> {
    /// Returns `None` if the first statement of `sql` is of another kind.
    pub(crate) fn parse(sql: &'s str) -> Option<Self> {
        let mut tokens = Tokens::new(sql);
        let verb = tokens.find(|token| *token != SEMICOLON)?;
        (verb.is_word("ALTER") && tokens.skip_word("TABLE")).then_some(())?;
        let (schema, table) = tokens.qualified_name()?;
        tokens.skip_word("ALTER").then_some(())?;
        tokens.skip_word("COLUMN");
        let column = tokens.name()?;
        tokens.skip_word("TO").then_some(())?;
        let start = tokens.next_offset();
        let mut end = start;
        while tokens.next().is_some_and(|token| token != SEMICOLON) {
            end = tokens.offset();
        }
        Some(Self {
            sql: &sql[..tokens.offset()],
            schema,
            table,
            column,
            definition: &sql[start..end],
        })
    }

    /// Changes the table. The caller turns foreign keys off, and undoes everything on failure.
    /// `may_edit` tells whether the text of a table may change without any statement.
    pub(crate) fn apply(
        &self,
        connection: &Connection,
        guard: &Guard,
        may_edit: bool,
        run: Run<'_>,
    ) -> Result<(), Failure> {
        let table = self.find_table(connection)?;
        let sql = "SELECT sql FROM main.sqlite_schema WHERE tbl_name = ?1 COLLATE NOCASE \
            AND sql NOT NULL ORDER BY type != 'table', rowid";
        let mut dependents = strings(connection, sql, &[&table])?;
        if dependents.iter().any(|sql| sql.contains('\u{fffd}')) {
            return Err(unsupported("its definition is not valid UTF-8"));
        }
        let old = dependents.remove(0);
        let Some([before, current, after]) = self.split_body(&old, connection, &table)? else {
            return Ok(());
        };
        let body = [before, self.definition, after].concat();
        let is_shadow = guard
            .protection
            .lock()
            .main
            .owner(table.as_bytes())
            .is_some();
        if may_edit && !is_shadow && differs_only_in_default(current, self.definition) {
            // SQLite checks the definition before it becomes part of the schema.
            run(format!(
                "CREATE TEMP TABLE {}",
                without_autoincrement(&body)
            ))?;
            run(format!("DROP TABLE temp.{}", identifier(&table)))?;
            let marked = format!("CREATE TABLE {before}{current} DEFAULT {MARK}{after}");
            edit(connection, guard, &table, &marked)?;
            if self.is_stored_in_all_rows(connection, &table)? {
                return edit(connection, guard, &table, &format!("CREATE TABLE {body}"));
            }
            edit(connection, guard, &table, &old)?;
        }
        self.rebuild(connection, &table, &body, dependents, run)
    }

    /// Rows that are older than the column lack it, and would change with its default. They show
    /// while the default is [`MARK`].
    fn is_stored_in_all_rows(&self, connection: &Connection, table: &str) -> Result<bool, Failure> {
        let [name, column] = [table, &self.column].map(identifier);
        // Without a rowid, SQLite may read the column from an index despite NOT INDEXED.
        let sql = format!(
            "SELECT wr OR EXISTS (SELECT 1 FROM main.{name} NOT INDEXED WHERE {column} = {MARK}) \
             FROM pragma_table_list(?1) WHERE schema = 'main'"
        );
        Ok(strings(connection, &sql, &[table])? == ["0"])
    }

    fn rebuild(
        &self,
        connection: &Connection,
        table: &str,
        body: &str,
        dependents: Vec<String>,
        run: Run<'_>,
    ) -> Result<(), Failure> {
        let query = |sql: &str| strings(connection, sql, &[table]);
        let lower = table.to_ascii_lowercase();
        let is_affected = |key: &ForeignKey| key.child == lower || key.parent == lower;
        let tolerated = Orphans::find(connection, |key| {
            is_affected(key) && !(key.child == lower && self.defines(key))
        })?;
        let has_rows_in = |internal: &str, column: &str| -> Result<_, Failure> {
            let exists = "SELECT 1 FROM main.sqlite_schema WHERE name = ?1";
            if strings(connection, exists, &[internal])?.is_empty() {
                Ok(None)
            } else {
                Ok(query(&format!("SELECT {column} = ?1"))?.pop())
            }
        };
        let sequence = has_rows_in(
            "sqlite_sequence",
            "seq FROM main.sqlite_sequence WHERE name",
        )?;
        let statistics = has_rows_in("sqlite_stat1", "1 FROM main.sqlite_stat1 WHERE tbl")?;

        let name = identifier(table);
        let plain_body = without_autoincrement(body);
        run(format!("CREATE TEMP TABLE {plain_body}"))?;
        check_keys(connection, table)?;
        let columns = copied_columns(connection, table)?;
        // OR ABORT overrides the conflict clauses of the table, which could discard rows.
        let copy = |into: &str, from: &str| {
            format!(
                "INSERT OR ABORT INTO {into}.{name}({columns}) SELECT {columns} FROM {from}.{name}"
            )
        };
        run(copy("temp", "main"))?;
        self.check_no_key_was_generated(connection, table)?;
        run(format!("DROP TABLE main.{name}"))?;
        run(format!("CREATE TABLE main.{body}"))?;
        if let Some(sequence) = sequence.filter(|_| plain_body != body) {
            let [name, sequence] = [table, &sequence].map(|text| text.replace('\'', "''"));
            run(format!(
                "INSERT INTO main.sqlite_sequence VALUES('{name}', 0 + '{sequence}')"
            ))?;
        }
        run(copy("main", "temp"))?;
        run(format!("DROP TABLE temp.{name}"))?;
        dependents.into_iter().try_for_each(&mut *run)?;
        if statistics.is_some() {
            run(format!("ANALYZE main.{name}"))?;
        }
        let mut added = Orphans::find(connection, is_affected)?;
        added.subtract(tolerated, |new, old| new == old);
        reject(&added)
    }

    /// Whether the new definition replaces `key` of the same table. No row may then violate it.
    fn defines(&self, key: &ForeignKey) -> bool {
        key.child_columns == [self.column.to_ascii_lowercase()]
            && Tokens::new(self.definition).any(|token| token.is_word("REFERENCES"))
    }

    /// Fails if the column has become an INTEGER PRIMARY KEY, which has replaced its NULLs.
    fn check_no_key_was_generated(
        &self,
        connection: &Connection,
        table: &str,
    ) -> Result<(), Failure> {
        let name = identifier(table);
        let column = identifier(&self.column);
        let has_null = |schema| format!("(SELECT 1 FROM {schema}.{name} WHERE {column} IS NULL)");
        let old = has_null("main");
        let new = has_null("temp");
        let sql = format!(
            "SELECT CASE WHEN pk THEN EXISTS {old} AND NOT EXISTS {new} END \
             FROM pragma_table_xinfo(?1, 'temp') WHERE name = ?2 COLLATE NOCASE"
        );
        if strings(connection, &sql, &[table, &self.column])? != ["1"] {
            return Ok(());
        }
        let message = format!("NOT NULL constraint failed: {table}.{}", self.column);
        Err(Failure::new(ffi::SQLITE_CONSTRAINT_NOTNULL, message))
    }

    /// The name of the table as the schema spells it.
    fn find_table(&self, connection: &Connection) -> Result<String, Failure> {
        let find = |sql: &str| strings(connection, sql, &[&self.table]);
        let temporary =
            find("SELECT 1 FROM temp.sqlite_schema WHERE tbl_name = ?1 COLLATE NOCASE")?;
        if !temporary.is_empty() {
            return Err(unsupported(
                "a temporary table has its name, or it has a temporary trigger",
            ));
        }
        let list = "FROM pragma_table_list(?1) WHERE schema = 'main'";
        let is_main = |schema: &String| schema.eq_ignore_ascii_case("main");
        let name = find(&format!("SELECT name {list}"))?.pop();
        let Some(name) = name.filter(|_| self.schema.as_ref().is_none_or(is_main)) else {
            return Err(invalid(format!("no such table: {}", self.table)));
        };
        let kind = find(&format!("SELECT type {list}"))?.concat();
        if matches!(kind.as_str(), "view" | "virtual") || name.starts_with("sqlite_") {
            return Err(invalid(format!("table {name} may not be altered")));
        }
        Ok(name)
    }

    /// Splits the text after `CREATE TABLE` around the column's definition. Returns `None` if the
    /// new one changes nothing.
    fn split_body<'a>(
        &self,
        old: &'a str,
        connection: &Connection,
        table: &str,
    ) -> Result<Option<[&'a str; 3]>, Failure> {
        let names = "SELECT name FROM pragma_table_xinfo(?1, 'main')";
        let names = strings(connection, names, &[table])?;
        let is_column = |name: &String| name.eq_ignore_ascii_case(&self.column);
        // The columns precede the table's constraints.
        let position = names.iter().position(is_column);
        let Some(range) = position.and_then(|position| list_items(old).into_iter().nth(position))
        else {
            return Err(invalid(format!("no such column: {}", self.column)));
        };
        let (mut new, mut current) = (
            Tokens::new(self.definition),
            Tokens::new(&old[range.clone()]),
        );
        if !new.name().as_ref().is_some_and(is_column) {
            let column = &self.column;
            return Err(invalid(format!(
                "the new definition must start with the name {column}; use RENAME COLUMN to \
                 change it"
            )));
        }
        let whole = 1..self.definition.len() + 1;
        if list_items(&format!("({})", self.definition)) != [whole] {
            return Err(invalid(
                "TO must be followed by the definition of one column",
            ));
        }
        // drizzle-kit sends the same definition with every push.
        current.name();
        if new.rest_of_text() == current.rest_of_text() {
            return Ok(None);
        }
        let mut header = Tokens::new(old);
        header.nth(1);
        let before = &old[header.next_offset()..range.start];
        let after = &old[range.end..];
        Ok(Some([before, &old[range], after]))
    }
}

/// Replaces the definition of a table (SQLite: "ALTER TABLE", section 8).
fn edit(connection: &Connection, guard: &Guard, table: &str, sql: &str) -> Result<(), Failure> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    let update = "UPDATE main.sqlite_schema SET sql = ?2 WHERE type = 'table' AND name = ?1";
    let updated = strings(connection, update, &[table, sql]);
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, false)?;
    updated?;
    guard.set_mode(Mode::Server);
    let version: i32 = connection.query_row("PRAGMA main.schema_version", (), |row| row.get(0))?;
    connection.execute_batch(&format!(
        "PRAGMA main.schema_version={}",
        version.wrapping_add(1)
    ))?;
    // SQLite loads the new schema only when a statement runs.
    strings(connection, "SELECT 1 FROM main.sqlite_schema LIMIT 0", &[])?;
    schema_size::check(connection)?;
    guard.set_running(Mode::Write);
    Ok(())
}

/// Whether two definitions of a stored column are equal apart from their DEFAULT clauses.
fn differs_only_in_default(old: &str, new: &str) -> bool {
    without_default(old) == without_default(new)
        && !Tokens::new(old).any(|token| token.is_word("AS"))
}

/// The tokens after the name, with each group in parentheses as one, and keywords in upper case.
fn without_default(definition: &str) -> Vec<String> {
    const CLAUSES: [&str; 11] = [
        "AS",
        "CHECK",
        "COLLATE",
        "CONSTRAINT",
        "DEFERRABLE",
        "GENERATED",
        "NOT",
        "NULL",
        "PRIMARY",
        "REFERENCES",
        "UNIQUE",
    ];
    let mut tokens = Tokens::new(definition);
    tokens.name();
    let mut kept = Vec::new();
    let mut previous = SEMICOLON;
    let mut is_default = false;
    while let (start, Some(token)) = (tokens.next_offset(), tokens.next()) {
        if token == Token::Symbol(b'(') {
            tokens.skip_group();
        }
        is_default &=
            previous.is_word("DEFAULT") || !CLAUSES.iter().any(|word| token.is_word(word));
        is_default |= token.is_word("DEFAULT") && !previous.is_word("SET");
        match token {
            _ if is_default => {}
            Token::Word(word) => kept.push(word.to_ascii_uppercase()),
            _ => kept.push(definition[start..tokens.offset()].to_owned()),
        }
        previous = token;
    }
    kept
}

fn reject(orphans: &Orphans) -> Result<(), Failure> {
    let Some(group) = orphans.0.first() else {
        return Ok(());
    };
    let rows = group.rows.values().sum::<u64>();
    let key = &group.key;
    let noun = if rows == 1 { "row" } else { "rows" };
    let message = format!(
        "FOREIGN KEY constraint failed: {rows} {noun} in table {} without a parent row in table {}",
        key.child, key.parent
    );
    Err(Failure::new(ffi::SQLITE_CONSTRAINT_FOREIGNKEY, message))
}

/// Fails if the temporary table lacks a key of the original, or computes a column that was stored.
/// libSQL rejects these changes too, and a tool that omits a constraint does not mean to drop it.
fn check_keys(connection: &Connection, table: &str) -> Result<(), Failure> {
    let of_both = |sql: &str| -> Result<_, Failure> {
        let of = |schema| strings(connection, sql, &[table, schema]);
        Ok((of("main")?, of("temp")?))
    };
    let (old, new) = of_both("SELECT pk || ' ' || (hidden > 0) FROM pragma_table_xinfo(?1, ?2)")?;
    if old != new {
        return Err(unsupported(
            "PRIMARY KEY and GENERATED cannot be added or removed",
        ));
    }
    let (old, new) = of_both("SELECT 1 FROM pragma_index_list(?1, ?2) WHERE origin = 'u'")?;
    if new.len() < old.len() {
        Err(unsupported("UNIQUE cannot be removed"))
    } else {
        Ok(())
    }
}

/// The stored columns of the temporary table, and its rowid unless one of them stands for it.
fn copied_columns(connection: &Connection, table: &str) -> Result<String, Failure> {
    let query = |sql: &str| strings(connection, sql, &[table]);
    let mut columns = query("SELECT name FROM pragma_table_xinfo(?1, 'temp') WHERE hidden = 0")?;
    let rowid = "SELECT column1 FROM (VALUES ('rowid'), ('_rowid_'), ('oid')) \
        WHERE column1 NOT IN (SELECT lower(name) FROM pragma_table_xinfo(?1, 'temp')) \
        AND NOT (SELECT wr FROM pragma_table_list(?1) WHERE schema = 'temp') \
        AND EXISTS (SELECT 1 FROM pragma_table_xinfo(?1, 'temp') WHERE pk) \
          = EXISTS (SELECT 1 FROM pragma_index_list(?1, 'temp') WHERE origin = 'pk') LIMIT 1";
    columns.extend(query(rowid)?);
    let quoted: Vec<_> = columns.iter().map(|name| identifier(name)).collect();
    Ok(quoted.join(", "))
}

/// The items of the first list in parentheses, without the comments around them. An item that is
/// not terminated is omitted.
fn list_items(sql: &str) -> Vec<Range<usize>> {
    let mut tokens = Tokens::new(sql);
    tokens.find(|token| *token == Token::Symbol(b'('));
    let mut items = Vec::new();
    let mut depth = 0_usize;
    let mut item = tokens.next_offset()..tokens.offset();
    while let Some(token) = tokens.next() {
        match token {
            Token::Symbol(end @ (b',' | b')')) if depth == 0 => {
                items.push(item);
                if end == b')' {
                    break;
                }
                item = tokens.next_offset()..tokens.offset();
                continue;
            }
            Token::Symbol(b'(') => depth += 1,
            Token::Symbol(b')') => depth -= 1,
            _ => {}
        }
        item.end = tokens.offset();
    }
    items
}

/// AUTOINCREMENT would leave a temporary `sqlite_sequence` behind, which hides the real one.
fn without_autoincrement(sql: &str) -> String {
    const KEYWORD: &str = "AUTOINCREMENT";
    let mut tokens = Tokens::new(sql);
    match tokens.find(|token| token.is_word(KEYWORD)) {
        Some(_) => [
            &sql[..tokens.offset() - KEYWORD.len()],
            tokens.rest_of_text(),
        ]
        .join(" "),
        None => sql.to_owned(),
    }
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure::new(ffi::SQLITE_ERROR, message)
}

fn unsupported(reason: &str) -> Failure {
    invalid(format!(
        "ALTER COLUMN cannot change this table: {reason}; create a new table and copy the rows"
    ))
}

/// A default that no application uses. If one does, its table is merely rebuilt.
const MARK: &str = "x'8f3a61c7d0924be5'";
const SEMICOLON: Token<'static> = Token::Symbol(b';');
