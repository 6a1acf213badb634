//! Schema objects, and the relations between virtual tables and their shadow and content tables.

use std::borrow::Cow;
use std::collections::BTreeMap;

use rusqlite::Connection;

use super::literal::{bytes, quoted};
use crate::failure::Failure;
use crate::schema::{each_row, shadow_tables, text_of};
use crate::text::tokens::{Token, Tokens};

/// The kind of a schema object.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    Table,
    Virtual,
    /// A table in which a virtual table stores its data.
    Shadow,
    /// A table that SQLite creates itself.
    Internal,
    View,
    IndexOrTrigger,
}

/// A row of the schema table.
pub(crate) struct Object {
    pub(super) kind: Kind,
    pub(super) name: Vec<u8>,
    pub(super) table: Vec<u8>,
    pub(super) sql: Vec<u8>,
    pub(super) has_rowid: bool,
}

impl Object {
    /// All objects, in order of creation.
    pub(crate) fn all(connection: &Connection) -> Result<Vec<Self>, Failure> {
        let mut listed = BTreeMap::new();
        each_row(connection, "PRAGMA main.table_list", |row| {
            listed.insert(
                bytes(row.value(1)),
                (text_of(row, 2), text_of(row, 4) == "0"),
            );
            Ok::<(), Failure>(())
        })?;
        let sql = "SELECT type, name, tbl_name, sql FROM main.sqlite_schema \
                   WHERE sql NOT NULL ORDER BY rowid";
        let shadows = shadow_tables(connection, "main")?;
        let mut objects = Vec::new();
        each_row(connection, sql, |row| {
            let [name, table, sql] = [1, 2, 3].map(|column| bytes(row.value(column)));
            let (form, has_rowid) = listed.get(&name).cloned().unwrap_or_default();
            let kind = match (text_of(row, 0).as_str(), form.as_str()) {
                ("table", _) if name.to_ascii_lowercase().starts_with(b"sqlite_") => Kind::Internal,
                ("table", "virtual") => Kind::Virtual,
                ("table", _) if shadows.owner(&name).is_some() => Kind::Shadow,
                ("table", _) => Kind::Table,
                ("view", _) => Kind::View,
                _ => Kind::IndexOrTrigger,
            };
            objects.push(Self {
                kind,
                name,
                table,
                sql,
                has_rowid,
            });
            Ok::<(), Failure>(())
        })?;
        Ok(objects)
    }

    pub(crate) fn is_user_table(&self) -> bool {
        matches!(self.kind, Kind::Table | Kind::Virtual)
    }

    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name.as_bytes())
    }

    /// Whether this is the table or view `name`, or one of its indexes and triggers.
    pub(crate) fn belongs_to(&self, name: &str) -> bool {
        self.table.eq_ignore_ascii_case(name.as_bytes())
    }

    pub(crate) fn display_name(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.name)
    }

    /// Whether this is a table with AUTOINCREMENT.
    pub(crate) fn has_counter(&self) -> bool {
        self.kind == Kind::Table && self.has_keyword("AUTOINCREMENT")
    }

    pub(super) fn has_keyword(&self, keyword: &str) -> bool {
        Tokens::new(&String::from_utf8_lossy(&self.sql)).any(|token| token.is_word(keyword))
    }

    /// The module of a virtual table, in lower case.
    pub(super) fn module(&self) -> String {
        let sql = String::from_utf8_lossy(&self.sql);
        let mut tokens = Tokens::new(&sql).skip_while(|token| !token.is_word("USING"));
        match tokens.nth(1) {
            Some(Token::Word(name) | Token::Quoted(name)) => name.to_ascii_lowercase(),
            _ => String::new(),
        }
    }

    /// The value of a `name=value` argument of a full-text table.
    pub(super) fn option(&self, name: &str) -> Option<String> {
        if self.kind != Kind::Virtual || !matches!(self.module().as_str(), "fts4" | "fts5") {
            return None;
        }
        let sql = String::from_utf8_lossy(&self.sql);
        let tokens: Vec<_> = Tokens::new(&sql).collect();
        let is_option =
            |tokens: &&[Token<'_>]| tokens[0].is_word(name) && tokens[1] == Token::Symbol(b'=');
        Some(match tokens.windows(3).find(is_option)?[2] {
            Token::Word(value) | Token::Quoted(value) => value.to_owned(),
            Token::Symbol(_) => String::new(),
        })
    }

    /// The table or view that a full-text table indexes.
    pub(crate) fn external_content<'a>(&self, objects: &'a [Self]) -> Option<&'a Self> {
        let name = self.option("content").filter(|name| !name.is_empty())?;
        objects
            .iter()
            .find(|object| object.kind != Kind::IndexOrTrigger && object.is_named(&name))
    }

    /// The statement that sends a command to a full-text table.
    pub(crate) fn command(&self, command: &str) -> Vec<u8> {
        let name = quoted(&self.name);
        [
            b"INSERT INTO ",
            &name[..],
            b"(",
            &name,
            b") VALUES('",
            command.as_bytes(),
            b"')",
        ]
        .concat()
    }

    /// The shadow tables of a virtual table. If the names of several virtual tables are prefixes of
    /// a shadow table's name, the longest one owns it.
    pub(super) fn shadows<'a>(&'a self, objects: &'a [Self]) -> impl Iterator<Item = &'a Self> {
        let shadows = objects.iter().filter(|object| object.kind == Kind::Shadow);
        shadows.filter(move |shadow| {
            let owners = objects
                .iter()
                .filter(|object| object.kind == Kind::Virtual && object.is_prefix_of(shadow));
            let owner = owners.max_by_key(|owner| owner.name.len());
            owner.is_some_and(|owner| owner.name == self.name)
        })
    }

    fn is_prefix_of(&self, other: &Self) -> bool {
        let rest = other.name.strip_prefix(self.name.as_slice());
        rest.is_some_and(|rest| rest.starts_with(b"_"))
    }
}
