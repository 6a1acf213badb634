//! Exports the statements and rows that recreate a database, in rqlite's order: tables by name,
//! each with its rows, then indexes, triggers and views in order of creation.
//!
//! A virtual table is exported as rows where that reproduces it exactly. Otherwise its shadow
//! tables are exported, and such a dump cannot be added to a database that already has tables.

use rusqlite::Connection;

use super::literal::{bytes, quoted, text};
use super::object::{Kind, Object};
use crate::failure::Failure;
use crate::raw::Prepared;
use crate::schema::{each_row, prepare, strings, text_of};

/// SQLite's limit on the columns of a query.
const COLUMNS_MAX: usize = 2000;

/// The destination of an export.
pub(crate) trait Sink {
    type Error: From<Failure>;
    /// Whether this is the live database, or a file for it. That accepts writes to shadow tables
    /// but not to the schema table. Other writes wait meanwhile, so no expression of the source is
    /// evaluated.
    const IS_LIVE: bool;

    /// Receives a statement without its semicolon.
    fn statement(&mut self, sql: &[u8]) -> Result<(), Self::Error>;

    /// Receives a query, and the statement that inserts its rows, up to and including `VALUES(`.
    fn rows(&mut self, insert: &[u8], rows: Prepared) -> Result<(), Self::Error>;
}

/// Exports `tables`, or the whole database if there are none.
pub(crate) fn export<S: Sink>(
    connection: &Connection,
    tables: &[String],
    sink: &mut S,
) -> Result<(), S::Error> {
    let is_wanted =
        |object: &&Object| tables.is_empty() || tables.iter().any(|name| object.belongs_to(name));
    let objects = &Object::all(connection)?;
    let wanted = || objects.iter().filter(is_wanted);
    let mut export = Export {
        connection,
        objects,
        sink,
    };
    if tables.is_empty() {
        export.header_fields()?;
    }
    let mut by_name: Vec<_> = wanted().filter(|object| object.is_user_table()).collect();
    by_name.sort_by_key(|table| &table.name);
    // An index over external content comes last, because its content may be a view.
    let is_index = |table: &&Object| table.external_content(objects).is_some();
    let (text_indexes, others): (Vec<_>, Vec<_>) = by_name.into_iter().partition(is_index);
    for table in &others {
        match table.kind {
            Kind::Virtual => export.virtual_table(table)?,
            _ => export.table(table)?,
        }
    }
    for table in others {
        export.sequence(table)?;
    }
    if let Some(statistics) = wanted().find(|object| object.is_named("sqlite_stat1")) {
        export.statement(&[b"ANALYZE \"sqlite_master\""])?;
        export.rows(statistics, None)?;
    }
    for object in wanted().filter(|object| matches!(object.kind, Kind::View | Kind::IndexOrTrigger))
    {
        export.statement(&[&object.sql])?;
    }
    text_indexes
        .into_iter()
        .try_for_each(|table| export.virtual_table(table))
}

struct Export<'a, S> {
    connection: &'a Connection,
    objects: &'a [Object],
    sink: &'a mut S,
}

impl<S: Sink> Export<'_, S> {
    fn statement(&mut self, sql: &[&[u8]]) -> Result<(), S::Error> {
        self.sink.statement(&sql.concat())
    }

    fn insert(&mut self, into: &[&[u8]], select: &[&[u8]]) -> Result<(), S::Error> {
        let insert = [b"INSERT INTO ", &into.concat()[..], b" VALUES("].concat();
        self.sink
            .rows(&insert, prepare(self.connection, select.concat())?)
    }

    /// The first value of a statement's result, or an empty string.
    fn value(&self, sql: &[&[u8]]) -> Result<String, Failure> {
        let mut query = prepare(self.connection, sql.concat())?;
        Ok(if query.step()? {
            text_of(&query, 0)
        } else {
            String::new()
        })
    }

    fn header_fields(&mut self) -> Result<(), S::Error> {
        for pragma in [&b"PRAGMA application_id"[..], b"PRAGMA user_version"] {
            let value = self.value(&[pragma])?;
            if value != "0" {
                self.statement(&[pragma, b"=", value.as_bytes()])?;
            }
        }
        Ok(())
    }

    fn table(&mut self, table: &Object) -> Result<(), S::Error> {
        self.statement(&[&table.sql])?;
        let is_valid = || {
            let check = self.value(&[b"PRAGMA quick_check(", &quoted(&table.name), b")"]);
            check.is_ok_and(|finding| finding == "ok")
        };
        let ignores_checks = table.has_keyword("CHECK") && (S::IS_LIVE || !is_valid());
        if ignores_checks {
            self.statement(&[b"PRAGMA ignore_check_constraints=ON"])?;
        }
        self.rows(table, self.hidden_rowid(table)?)?;
        if ignores_checks {
            self.statement(&[b"PRAGMA ignore_check_constraints=OFF"])?;
        }
        Ok(())
    }

    /// A name for the rowid, unless inserting the columns alone reproduces it. Applications and
    /// full-text indexes refer to rowids.
    fn hidden_rowid(&self, table: &Object) -> Result<Option<&'static [u8]>, Failure> {
        let name = text(&table.name);
        // Only an INTEGER PRIMARY KEY, which is the rowid, has no index.
        let is_column = self.value(&[
            b"SELECT 1 FROM pragma_table_info(",
            &name,
            b") WHERE pk AND NOT EXISTS (SELECT 1 FROM pragma_index_list(",
            &name,
            b") WHERE origin = 'pk')",
        ])? == "1";
        let Some(rowid) = self
            .rowid_name(table)?
            .filter(|_| table.has_rowid && !is_column)
        else {
            return Ok(None);
        };
        let has_gaps = S::IS_LIVE
            || self.value(&[
                b"SELECT min(",
                rowid,
                b") != 1 OR max(",
                rowid,
                b") != count(*) FROM ",
                &quoted(&table.name),
                b" NOT INDEXED",
            ])? == "1";
        Ok(has_gaps.then_some(rowid))
    }

    /// The first alias of the rowid that is not also a column name.
    fn rowid_name(&self, table: &Object) -> Result<Option<&'static [u8]>, Failure> {
        let columns = "SELECT lower(name) FROM pragma_table_xinfo(?1)";
        let columns = strings(self.connection, columns, &[&table.display_name()])?;
        let is_free = |name: &&str| {
            columns.len() < COLUMNS_MAX && !columns.iter().any(|column| column == name)
        };
        Ok(["rowid", "_rowid_", "oid"]
            .into_iter()
            .find(is_free)
            .map(str::as_bytes))
    }

    /// The rows of a table, without generated columns and the hidden ones of virtual tables.
    fn rows(&mut self, table: &Object, rowid: Option<&[u8]>) -> Result<(), S::Error> {
        let name = quoted(&table.name);
        let mut columns = Vec::from_iter(rowid.map(<[u8]>::to_vec));
        let list = [b"PRAGMA main.table_info(", name.as_slice(), b")"].concat();
        each_row(self.connection, list, |row| {
            columns.push(quoted(&bytes(row.value(1))));
            Ok::<(), Failure>(())
        })?;
        let columns = columns.join(&b","[..]);
        // A covering index would return the rows out of rowid order.
        let select = [b"SELECT ", &columns[..], b" FROM ", &name, b" NOT INDEXED"];
        match rowid {
            Some(_) => self.insert(&[&name, b"(", &columns, b")"], &select),
            None => self.insert(&[&name], &select),
        }
    }

    /// The AUTOINCREMENT counter of one table. The destination may have counters of its own.
    fn sequence(&mut self, table: &Object) -> Result<(), S::Error> {
        if !table.has_counter() {
            return Ok(());
        }
        let row = [
            b"FROM \"sqlite_sequence\" WHERE name=",
            &text(&table.name)[..],
        ]
        .concat();
        self.statement(&[b"DELETE ", &row])?;
        self.insert(&[b"\"sqlite_sequence\""], &[b"SELECT name, seq ", &row])
    }

    fn virtual_table(&mut self, table: &Object) -> Result<(), S::Error> {
        if S::IS_LIVE || !self.is_reproducible(table) {
            return self.shadow_tables(table);
        }
        self.statement(&[&table.sql])?;
        match table.module().as_str() {
            "fts3" | "fts4" | "fts5" => {
                match table.option("content") {
                    Some(_) => self.statement(&[&table.command("rebuild")])?,
                    None => self.rows(table, self.rowid_name(table)?)?,
                }
                self.text_settings(table)
            }
            "geopoly" => self.rows(table, self.rowid_name(table)?),
            "rtree" | "rtree_i32" => self.rows(table, None),
            _ => Ok(()),
        }
    }

    /// Whether ordinary statements recreate a virtual table exactly.
    fn is_reproducible(&self, table: &Object) -> bool {
        // The module or the tokenizer may be missing.
        let opened = self.value(&[b"PRAGMA table_info(", &quoted(&table.name), b")"]);
        let has_hidden_data = ["languageid", "locale", "compress"]
            .iter()
            .any(|option| table.option(option).is_some());
        match table.module().as_str() {
            _ if opened.is_err() || has_hidden_data => false,
            "fts3" | "fts4" | "fts5" => {
                table.option("content").is_none() || self.matches_content(table)
            }
            "geopoly" | "rtree" | "rtree_i32" => true,
            // A view on another table, such as fts5vocab, stores nothing.
            _ => table.shadows(self.objects).next().is_none(),
        }
    }

    /// Whether a full-text index covers exactly the rows of its external content.
    fn matches_content(&self, table: &Object) -> bool {
        let name = quoted(&table.name);
        match table.external_content(self.objects) {
            None => false,
            // Reading a view may never end.
            Some(content) if content.kind == Kind::View => true,
            Some(_) if table.module() == "fts4" => {
                self.value(&[&table.command("integrity-check")]).is_ok()
            }
            Some(_) => {
                let values = b",rank) VALUES('integrity-check',1)";
                self.value(&[b"INSERT INTO ", &name, b"(", &name, values])
                    .is_ok()
            }
        }
    }

    /// The persistent settings of a full-text table, such as `rank` and `automerge`.
    fn text_settings(&mut self, table: &Object) -> Result<(), S::Error> {
        let name = quoted(&table.name);
        for shadow in table.shadows(self.objects) {
            let from = quoted(&shadow.name);
            if shadow.name.ends_with(b"_config") {
                let select = [b"SELECT k, v FROM ", &from[..], b" WHERE k != 'version'"];
                self.insert(&[&name, b"(", &name, b",rank)"], &select)?;
            } else if shadow.name.ends_with(b"_stat") {
                let select = [
                    b"SELECT 'automerge=' || value FROM ",
                    &from[..],
                    b" WHERE id = 2",
                ];
                self.insert(&[&name, b"(", &name, b")"], &select)?;
            }
        }
        Ok(())
    }

    /// Exports a virtual table through its shadow tables, as the sqlite3 shell always does.
    fn shadow_tables(&mut self, table: &Object) -> Result<(), S::Error> {
        if S::IS_LIVE {
            self.statement(&[&table.sql])?;
        } else {
            let name = text(&table.name);
            let sql = text(&table.sql);
            let insert = b"INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql) VALUES(";
            self.statement(&[b"PRAGMA writable_schema=ON"])?;
            self.statement(&[insert, b"'table',", &name, b",", &name, b",0,", &sql, b")"])?;
        }
        for shadow in table.shadows(self.objects) {
            if S::IS_LIVE {
                self.statement(&[b"DROP TABLE IF EXISTS ", &quoted(&shadow.name)])?;
            }
            self.table(shadow)?;
        }
        if !S::IS_LIVE {
            self.statement(&[b"PRAGMA writable_schema=RESET"])?;
        }
        Ok(())
    }
}
