//! `wallaby restore --tables`: brings tables back in place of the live ones, or beside them.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use wallaby_api::loads::Preview;
use wallaby_api::remedy::{quote, quote_list};

use crate::address::{percent_encode, split_database};
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::escape::escape_line;
use crate::extraction::{self, Extracted};
use crate::import;
use crate::output::{note, print_line, warn};
use crate::prompt::confirm;
use crate::remedy::typed_connection;
use crate::table::table;

/// A restore of some tables.
pub(crate) struct Repair<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) connection: &'a ClusterFlags,
    pub(crate) tables: &'a [String],
    /// The new names of `--as`.
    pub(crate) copies: Option<&'a [String]>,
    pub(crate) is_confirmed: bool,
    pub(crate) scratch: Option<&'a Path>,
}

impl Repair<'_> {
    /// Rejects what would otherwise fail only after a download.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        let Some(copies) = self.copies.map(extraction::trimmed) else {
            return Ok(());
        };
        if copies.len() != extraction::trimmed(self.tables).len() {
            return Err(UsageError::CopyCount.into());
        }
        match import::existing_names(self.cluster, Some(&copies)) {
            Ok(taken) if !taken.is_empty() => Err(UsageError::CopyExists(taken.join(", ")).into()),
            // The leader checks that too, for a user who may not query.
            _ => Ok(()),
        }
    }

    /// Loads the tables from a backup. Prints the outcome as text, and returns it as JSON.
    pub(crate) fn run(&self, file: &Path) -> Result<Value, ClientError> {
        import::check(file)?;
        let names = extraction::trimmed(self.tables);
        if let Some(copies) = self.copies.map(extraction::trimmed) {
            let extracted = extraction::extract_as(file, (&names, &copies), self.scratch)?;
            let files = (file, extracted.path());
            return import::load(self.cluster, files, Some(&copies), false, None);
        }
        let extracted = extraction::extract(file, &names, self.scratch)?;
        let sent = extracted.as_ref().map_or(file, Extracted::path);
        let existing = match import::existing_names(self.cluster, Some(&names)) {
            // A cluster that awaits --auto-restore rejects queries, but accepts a load.
            Err(error) if error.is_error_response() => names.clone(),
            existing => existing?,
        };
        let mut preview = Value::Null;
        if !existing.is_empty() {
            preview = self.show_preview(&names, sent);
            let (tables, node) = (existing.join(", table "), self.cluster.node());
            let warning =
                format!("The restore will overwrite the existing table {tables} at {node}.");
            confirm(self.is_confirmed, &warning)?;
        }
        let replace = self.is_confirmed || !existing.is_empty();
        let mut loaded = import::load(self.cluster, (file, sent), Some(&names), replace, None)?;
        let undo = loaded["index"].as_u64();
        let undo = undo.and_then(|index| self.undo_commands(index, &names, &existing));
        if let Some(commands) = &undo {
            let lines = Vec::from_iter(commands.iter().map(|command| escape_line(command)));
            print_line(format_args!("To undo that, run:\n{}", lines.join("\n")));
        }
        loaded["changes"] = preview["tables"].take();
        loaded["undo"] = json!(undo);
        Ok(loaded)
    }

    /// Shows how many rows would change, and returns that as JSON.
    fn show_preview(&self, names: &[String], file: &Path) -> Value {
        // With `replace=false`, even a node that does not know `dry_run` overwrites nothing.
        let path = format!(
            "/db/load?dry_run&replace=false&tables={}",
            percent_encode(&names.join(","))
        );
        let counted = import::upload(self.cluster, &path, file, false).and_then(|(response, _)| {
            Ok((self.cluster.decode::<Preview>(&response.content)?, response))
        });
        let (preview, response) = match counted {
            Ok(counted) => counted,
            Err(error) => {
                warn(format_args!(
                    "cannot count the rows that would change: {error}"
                ));
                return Value::Null;
            }
        };
        let rows = preview.tables.iter().map(|changes| {
            let [added, changed, removed] =
                [changes.added, changes.changed, changes.removed].map(|rows| rows.to_string());
            [escape_line(&changes.table), added, changed, removed]
        });
        let headers = ["TABLE", "ROWS TO ADD", "TO CHANGE", "TO REMOVE"];
        note(table(&headers, rows));
        for changes in &preview.tables {
            if !changes.removed_columns.is_empty() {
                let (name, columns) = (&changes.table, changes.removed_columns.join(", "));
                note(format_args!(
                    "Table {name} will lose the columns {columns}."
                ));
            }
        }
        response.content
    }

    /// The commands that undo the load at `index`, if the cluster has an archive. Of the tables
    /// `names`, only those in `existing` were there before.
    fn undo_commands(
        &self,
        index: u64,
        names: &[String],
        existing: &[String],
    ) -> Option<Vec<String>> {
        let status = self.cluster.json("/status?key=wallaby.archive");
        // A user who may not read the status gets the commands anyway.
        status
            .map_or(true, |archive| archive.get("index").is_some())
            .then_some(())?;
        let target = self.database_flag() + &typed_connection(self.connection);
        let restore = (!existing.is_empty()).then(|| {
            let (before, tables) = (index - 1, quote_list(existing));
            format!("wallaby restore{target} --index {before} --tables {tables}")
        });
        let is_new = |name: &&String| !existing.iter().any(|it| it.eq_ignore_ascii_case(name));
        let drops = names.iter().filter(is_new).map(|name| {
            let drop = format!("DROP TABLE \"{}\"", name.replace('"', "\"\""));
            format!("wallaby shell{target} {}", quote(&drop))
        });
        Some(restore.into_iter().chain(drops).collect())
    }

    /// Names the database, unless only the credentials select it and the node does not tell.
    fn database_flag(&self) -> String {
        let node = self.cluster.node();
        let name = split_database(&node).1.map(str::to_owned).or_else(|| {
            let (name, _) = self.cluster.probe_members(Duration::from_secs(1)).ok()?;
            Some(name.unwrap_or_else(|| "default".to_owned()))
        });
        name.map_or_else(String::new, |name| format!(" --database {}", quote(&name)))
    }
}
