//! The file that says which database and which application a path belongs to.
//!
//! The *record* `FILE.wallaby` has the lines `database NAME`, `id HEX` for each ID by which the
//! database was last known, and `tables` once it has had any. One ID in common identifies the
//! database or a copy of it. The lines `group HEX`, `cluster SHORT_ID` and `node URL` say where it
//! was last mounted from, and `application HEX` lets the path run a command.
//!
//! A record of 0.5.0 lacks that line, because the checksum of the file name was the application's
//! ID. It may also be in the placeholder, or in the covered `-shm` file of a directory. All
//! functions block.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

#[derive(Clone)]
pub(crate) struct Record {
    pub(crate) database: String,
    /// `None` if only a mount without a command has used the path.
    pub(crate) application: Option<u64>,
    pub(crate) ids: BTreeSet<u128>,
    pub(crate) group: Option<u128>,
    pub(crate) cluster: Option<String>,
    pub(crate) nodes: BTreeSet<String>,
    pub(crate) had_tables: bool,
}

impl Record {
    /// A corrupt record matches no database.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            bytes => String::from_utf8_lossy(&bytes?).into_owned(),
        };
        let values =
            |key: &'static str| text.lines().filter_map(move |line| line.strip_prefix(key));
        let ids = |key| values(key).filter_map(|id| u128::from_str_radix(id, 16).ok());
        let is_record = text.contains(HEADER) || is_record_path(path);
        Ok(is_record.then(|| Self {
            database: values("database ").collect(),
            application: match values("application ").next() {
                Some(id) => u64::from_str_radix(id, 16).ok(),
                None => Some(name_checksum(path)),
            },
            ids: ids("id ").collect(),
            group: ids("group ").next(),
            cluster: values("cluster ").next().map(str::to_owned),
            nodes: values("node ").map(str::to_owned).collect(),
            had_tables: text.lines().any(|line| line == TABLES),
        }))
    }

    /// Whether this database descends from an ancestor of `other`, and not from `other` itself.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        let continues = other.group.is_none_or(|group| self.ids.contains(&group));
        let mut unknown = self.ids.difference(&other.ids);
        !continues && unknown.all(|id| Some(*id) == self.group)
    }

    pub(crate) fn encode(&self) -> String {
        let mut lines = vec![HEADER.to_owned(), format!("database {}", self.database)];
        let application = self.application.map(|id| format!("{id:016x}"));
        lines.push(format!(
            "application {}",
            application.as_deref().unwrap_or("none")
        ));
        lines.extend(self.ids.iter().map(|id| format!("id {id:032x}")));
        lines.extend(self.group.map(|id| format!("group {id:032x}")));
        lines.extend(self.cluster.iter().map(|id| format!("cluster {id}")));
        lines.extend(self.nodes.iter().map(|node| format!("node {node}")));
        lines.extend(self.had_tables.then(|| TABLES.to_owned()));
        lines.join("\n") + "\n"
    }
}

fn name_checksum(path: &Path) -> u64 {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let stem = [RECORD, SHM]
        .iter()
        .find_map(|end| name.strip_suffix(end.as_bytes()));
    crc32fast::hash(stem.unwrap_or(name)).into()
}

pub(crate) fn is_record_path(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(RECORD.as_bytes())
}

const HEADER: &str = "# The database of `wallaby mount` at this path. Change it with --rebind.";
pub(crate) const TABLES: &str = "tables";
pub(crate) const RECORD: &str = ".wallaby";
pub(crate) const SHM: &str = "-shm";
/// The suffix of a record while it is written.
pub(crate) const STAGED: &str = ".wallaby-new";
