//! The *binding* of a path to its database, so that missing data never looks like a first start.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::config::MountConfig;
use crate::error::MountError;
use crate::fuse::database::MountedDatabase;
use crate::fuse::sessions::spawn;
use crate::leader::connection::Purpose;
use crate::leader::search::{Found, Nodes, clusters_of};
use crate::path::local_file::{Content, LocalFile};
use crate::path::mount_point::Layout;
use crate::path::record::{RECORD, Record, Records, SHM, STAGED, TABLES, records_in};
use wallaby_mount_protocol::{Description, HEARTBEAT_INTERVAL};

/// What was known at the path of one database when the mount started.
pub(crate) struct Binding {
    pub(crate) name: String,
    file: LocalFile,
    is_in_directory: bool,
    has_placeholder: bool,
    record: Option<Record>,
}

impl Binding {
    pub(crate) fn read_all(layout: &Layout, config: &MountConfig) -> Result<Vec<Self>, MountError> {
        let read = |(index, name): (usize, &String)| {
            let is_in_directory = matches!(layout, Layout::Directory(_));
            let file = LocalFile::new(match layout {
                Layout::Directory(path) => path.join(format!("{name}.db")),
                Layout::InPlace(files) => files[index].path().to_owned(),
            });
            let has_placeholder = !is_in_directory && file.examine()? == Content::Placeholder;
            let record = match Record::read(&file.sibling(RECORD)) {
                Ok(None) if has_placeholder => Record::read(file.path()),
                Ok(None) if is_in_directory => Record::read(&file.sibling(SHM)),
                record => record,
            };
            Ok(Self {
                name: name.clone(),
                is_in_directory,
                has_placeholder,
                record: record.map_err(file.failed("read the record beside"))?,
                file,
            })
        };
        config.databases.keys().enumerate().map(read).collect()
    }

    /// The nodes of this database, which are told the file name if the mount has a command.
    pub(crate) fn nodes(&self, nodes: &Nodes, config: &MountConfig) -> Nodes {
        let name = self.file.path().file_name().unwrap_or_default();
        let checksum = crc32fast::hash(name.as_bytes()).into();
        let file = (checksum, rebind_command(config));
        nodes.for_database(&self.name, config.command.is_some().then_some(file))
    }

    /// Returns the new record, if `found` is this path's database or has taken its place.
    pub(crate) async fn check_identity(
        &self,
        found: &Found,
        config: &MountConfig,
    ) -> Result<Record, MountError> {
        let new = self.record_of(found);
        let Some(old) = &self.record else {
            return Ok(new);
        };
        if old.ids.is_disjoint(&new.ids) {
            return Err(mismatch(old, self.file.path(), config));
        }
        match rival(old, &new, &found.description, &config.cluster.nodes).await? {
            None => Ok(new),
            Some(recorded) => Err(MountError::OtherCopy {
                path: self.file.path().to_owned(),
                recorded: recorded.clone(),
                found: found.node.clone(),
                rebind: rebind_command_at(&found.node, config),
            }),
        }
    }

    /// The record that would bind this path to `found`.
    fn record_of(&self, found: &Found) -> Record {
        Record {
            database: self.name.clone(),
            ids: found.description.ids.iter().copied().collect(),
            group: Some(found.cluster.0),
            cluster: found.connection.cluster.clone(),
            nodes: found.members(),
            had_tables: false,
        }
    }

    /// Fails if the database is empty although it should not be, or if nothing says that its tables
    /// are those of the command. The local file may be about to fill it, if that `has_data`.
    pub(crate) fn check_tables(
        &self,
        database: &MountedDatabase,
        found: &Description,
        has_data: bool,
        config: &MountConfig,
    ) -> Result<(), MountError> {
        let path = self.file.path().to_owned();
        // A placeholder without a record stands for data in some database.
        let needs_data = config.command.is_some() || self.has_placeholder && self.record.is_none();
        let expects_data = needs_data && !has_data && !config.may_create;
        let has_tables = database.files.vitals.has_tables();
        let error = match &self.record {
            None if has_tables && expects_data && found.is_unclaimed && !self.has_placeholder => {
                MountError::Unclaimed(path)
            }
            _ if has_tables => return Ok(()),
            Some(record) if record.had_tables => MountError::Emptied(path, rebind_command(config)),
            _ if expects_data => MountError::Empty(path),
            _ => return Ok(()),
        };
        Err(error.of_database(&self.name))
    }

    /// Binds the path to a database that has passed the checks, and notes its first table.
    pub(crate) fn save(
        &self,
        database: &MountedDatabase,
        mut record: Record,
        has_loaded: bool,
    ) -> Result<(), MountError> {
        // Only the nodes that took part in a recovery report the ID from before it.
        if let Some(old) = &self.record
            && old.ids.is_superset(&record.ids)
        {
            record.ids.clone_from(&old.ids);
        }
        let files = Arc::clone(&database.files);
        let had_tables = self.record.as_ref().is_some_and(|old| old.had_tables);
        record.had_tables = had_tables || has_loaded || files.vitals.has_tables();
        let is_saved = self.record.as_ref() == Some(&record) && self.file.sibling(RECORD).exists();
        if record.had_tables && is_saved {
            return self.mirror(&record.encode());
        }
        // The file stays open, because a mounted directory covers it.
        let mut file = self.write(&record)?;
        if record.had_tables {
            return Ok(());
        }
        spawn("binding", move || {
            while !files.vitals.has_tables() {
                std::thread::sleep(HEARTBEAT_INTERVAL / 10);
            }
            // The next start makes up for a failure.
            drop(writeln!(file, "{TABLES}").and_then(|()| file.sync_all()));
        })
    }

    fn write(&self, record: &Record) -> Result<File, MountError> {
        let text = record.encode();
        let [path, staged, obsolete] = [RECORD, STAGED, SHM].map(|it| self.file.sibling(it));
        let write = || {
            let record = self.file.stage(&staged, &text)?;
            fs::rename(staged, path)?;
            if self.is_in_directory && obsolete.exists() {
                fs::remove_file(obsolete)?;
            }
            File::open(self.file.directory())?.sync_all()?;
            Ok(record)
        };
        let record = write().map_err(self.file.failed("record the database's identity beside"))?;
        self.mirror(&text).map(|()| record)
    }

    /// Repeats the record in the placeholder.
    fn mirror(&self, record: &str) -> Result<(), MountError> {
        if self.is_in_directory || self.file.examine()? != Content::Placeholder {
            return Ok(());
        }
        let written = self.file.annotate(record);
        written.map_err(self.file.failed("record the database's identity in"))
    }
}

/// Replaces the records of all paths.
pub(crate) async fn rebind(config: &MountConfig) -> Result<(), MountError> {
    let layout = Layout::acquire(config)?;
    let nodes = Nodes::new(&config.cluster)?;
    for binding in Binding::read_all(&layout, config)? {
        let search = binding.nodes(&nodes, config).find_leader(Purpose::Rebind);
        let found = search.await?;
        binding.write(&binding.record_of(&found))?;
        let path = binding.file.path().display();
        tracing::info!("{path} now belongs to the database {:?}", binding.name);
    }
    for path in unlisted(&layout, config)?.keys() {
        fs::remove_file(path).map_err(MountError::io(format!("remove {}", path.display())))?;
    }
    Ok(())
}

/// Fails if a directory belongs to a database that the mount would leave out.
pub(crate) fn check_directory(layout: &Layout, config: &MountConfig) -> Result<(), MountError> {
    let other = unlisted(layout, config)?.into_values().next();
    other.map_or(Ok(()), |record| {
        Err(mismatch(&record, layout.path(), config))
    })
}

fn unlisted(layout: &Layout, config: &MountConfig) -> Result<Records, MountError> {
    let Layout::Directory(path) = layout else {
        return Ok(Records::new());
    };
    let unreadable = MountError::io(format!("read {}", path.display()));
    let mut records = records_in(path).map_err(unreadable)?;
    records.retain(|_, record| !config.databases.contains_key(&record.database));
    Ok(records)
}

/// Returns a node of `old`, if the database of `new` has not replaced the one there.
/// A restore for staging has the same identity as one after a disaster, so only the addresses tell.
async fn rival<'a>(
    old: &'a Record,
    new: &Record,
    found: &Description,
    hosts: &[String],
) -> Result<Option<&'a String>, MountError> {
    // The group that a database was restored from lacks what the path has written since.
    if new.group != old.group && new.group.is_some_and(|group| old.ids.contains(&group)) {
        return Ok(old.nodes.first());
    }
    let Some(cluster) = new.cluster.as_ref() else {
        return Ok(None);
    };
    if old.cluster.as_ref().is_none_or(|old| old == cluster) {
        return Ok(None);
    }
    let replies = clusters_of(&old.nodes).await?;
    if replies.is_empty() {
        // A second attempt at a restore is a sibling too, but has had no application yet.
        if found.has_run_command && new.is_sibling_of(old) {
            return Ok(old.nodes.first());
        }
        // A silent cluster that is still in `--host` may only be down.
        return Ok(old.nodes.iter().find(|node| hosts.contains(node)));
    }
    let other = replies.into_iter().find(|(_, other)| other != cluster);
    Ok(other.map(|(node, _)| node))
}

fn mismatch(record: &Record, path: &Path, config: &MountConfig) -> MountError {
    MountError::OtherDatabase {
        path: path.to_owned(),
        recorded: record.database.clone(),
        rebind: rebind_command(config),
    }
}

/// The command line that rebinds this mount's paths. It lacks only the credentials.
fn rebind_command(config: &MountConfig) -> String {
    rebind_command_at(&config.cluster.nodes.join(","), config)
}

fn rebind_command_at(hosts: &str, config: &MountConfig) -> String {
    let quoted = |path: &PathBuf| {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
    };
    let mut words = vec![format!("--host {hosts}")];
    let ca_file = config.cluster.ca_file.as_ref();
    words.extend(ca_file.map(|file| format!("--ca-cert {}", quoted(file))));
    if config.may_be_directory {
        let names = Vec::from_iter(config.databases.keys().cloned());
        words.push(format!("--database {}", names.join(",")));
        words.extend(config.databases.values().next().map(quoted));
    } else {
        let paths = config.databases.iter();
        words.extend(paths.map(|(name, path)| format!("{name}={}", quoted(path))));
    }
    format!("wallaby mount --rebind {}", words.join(" "))
}
