//! Finds the rows whose parent row does not exist, and tells new ones from old ones.
//!
//! `PRAGMA foreign_key_check` cannot do that. It identifies rows by their rowids, which a rebuild
//! changes, and it skips a whole table if one of its keys has no unique index in the parent.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use rusqlite::Connection;

use crate::failure::Failure;
use crate::schema::{each_row, identifier, strings, text_of};

/// A foreign key of the main schema. All names are in lower case.
#[derive(Debug)]
pub(crate) struct ForeignKey {
    pub(crate) child: String,
    pub(crate) parent: String,
    pub(crate) child_columns: Vec<String>,
    /// Empty if the key refers to the primary key.
    parent_columns: Vec<String>,
}

impl ForeignKey {
    fn all(connection: &Connection) -> Result<Vec<Self>, Failure> {
        let sql = "SELECT seq, lower(name), lower(\"table\"), lower(\"from\"), lower(\"to\") \
            FROM main.sqlite_schema, pragma_foreign_key_list(name, 'main') \
            WHERE type = 'table' AND rootpage > 0 ORDER BY name, id, seq";
        let mut keys = Vec::new();
        each_row(connection, sql, |row| {
            if text_of(row, 0) == "0" {
                keys.push(Self {
                    child: text_of(row, 1),
                    parent: text_of(row, 2),
                    child_columns: Vec::new(),
                    parent_columns: Vec::new(),
                });
            }
            if let Some(key) = keys.last_mut() {
                key.child_columns.push(text_of(row, 3));
                let column = Some(text_of(row, 4)).filter(|name| !name.is_empty());
                key.parent_columns.extend(column);
            }
            Ok::<_, Failure>(())
        })?;
        Ok(keys)
    }

    /// Selects the key of each orphan as text. If the parent's key does not exist, every row that
    /// refers to it is an orphan.
    fn orphans_query(&self, connection: &Connection) -> Result<String, Failure> {
        let of_parent = |filter: &str| {
            let sql = format!("SELECT lower(name) FROM pragma_table_xinfo(?1, 'main') {filter}");
            strings(connection, &sql, &[&self.parent])
        };
        let parent_columns = if self.parent_columns.is_empty() {
            of_parent("WHERE pk ORDER BY pk")?
        } else {
            self.parent_columns.clone()
        };
        let existing = of_parent("")?;
        let has_key = parent_columns.len() == self.child_columns.len()
            && parent_columns.iter().all(|name| existing.contains(name));
        let mut values = Vec::new();
        let mut conditions = Vec::new();
        let mut matches = Vec::new();
        for (position, name) in self.child_columns.iter().enumerate() {
            let column = format!("c.{}", identifier(name));
            values.push(format!("CAST({column} AS TEXT)"));
            conditions.push(format!("{column} NOT NULL"));
            // As for a foreign key, the parent's affinity and collation apply.
            let to = parent_columns.get(position);
            matches.extend(to.map(|to| format!("p.{} = +{column}", identifier(to))));
        }
        let child = identifier(&self.child);
        let parent = identifier(&self.parent);
        if has_key {
            let matches = matches.join(" AND ");
            conditions.push(format!(
                "NOT EXISTS (SELECT 1 FROM main.{parent} AS p WHERE {matches})"
            ));
        }
        let values = values.join(", ");
        let conditions = conditions.join(" AND ");
        Ok(format!(
            "SELECT {values} FROM main.{child} AS c WHERE {conditions}"
        ))
    }
}

/// A short hash of a key's values, which bounds the memory for any number of orphans. A collision
/// can only let a new orphan pass for an old one that has gone.
pub(crate) type KeyHash = u16;

/// The orphans of one foreign key.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) key: ForeignKey,
    /// The number of rows with each value.
    pub(crate) rows: BTreeMap<KeyHash, u64>,
}

/// Rows whose parent row does not exist.
#[derive(Debug)]
pub(crate) struct Orphans(pub(crate) Vec<Group>);

impl Orphans {
    /// Searches the foreign keys that satisfy `is_searched`.
    pub(crate) fn find(
        connection: &Connection,
        is_searched: impl Fn(&ForeignKey) -> bool,
    ) -> Result<Self, Failure> {
        let mut groups = Vec::new();
        for key in ForeignKey::all(connection)?.into_iter().filter(is_searched) {
            let mut rows = BTreeMap::new();
            each_row(connection, key.orphans_query(connection)?, |row| {
                let mut hasher = DefaultHasher::new();
                (0..row.column_count()).for_each(|column| text_of(row, column).hash(&mut hasher));
                let [low, high, ..] = hasher.finish().to_le_bytes();
                let hash = KeyHash::from_le_bytes([low, high]) % HASHES;
                *rows.entry(hash).or_default() += 1;
                Ok::<_, Failure>(())
            })?;
            groups.extend((!rows.is_empty()).then_some(Group { key, rows }));
        }
        Ok(Self(groups))
    }

    /// Removes the orphans that `old` has too, in a child table that `is_same` accepts for it.
    pub(crate) fn subtract(&mut self, old: Self, is_same: impl Fn(&str, &str) -> bool) {
        for mut old in old.0 {
            let same = |group: &&mut Group| is_same(&group.key.child, &old.key.child);
            for group in self.0.iter_mut().filter(same) {
                group.rows.retain(|hash, rows| {
                    if let Some(old_rows) = old.rows.get_mut(hash) {
                        let common = (*rows).min(*old_rows);
                        *rows -= common;
                        *old_rows -= common;
                    }
                    *rows > 0
                });
            }
        }
        self.0.retain(|group| !group.rows.is_empty());
    }
}

const HASHES: KeyHash = 4096;
