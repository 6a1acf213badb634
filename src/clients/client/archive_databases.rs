//! Runs a command for all databases of an archive, and reports the outcome of each.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use wallaby_archive::{Store, Target, TimelineId, TimelineTree};

use crate::archive_flags::{scratch_dir, with_spinner};
use crate::error::ClientError;
use crate::output::{note, print_json, print_line};

/// A named database, or the catalog.
pub(crate) struct Named {
    name: String,
    pub(crate) store: Store,
    /// Whether the cluster has the database, according to the archived catalog.
    pub(crate) is_listed: bool,
    /// Whether a failure counts. At first, the database may just have been created or purged.
    pub(crate) is_last_attempt: bool,
}

/// What a command has to say about one database, whether or not it fails.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) lines: Vec<String>,
    pub(crate) json: Value,
}

/// The outcomes of a command, which begins with the default database or the only selected one.
pub(crate) struct Outcomes {
    first: Result<(), ClientError>,
    json: Value,
    others: Vec<Value>,
    /// The IDs of the databases that get a second attempt.
    retries: BTreeSet<String>,
}

impl Outcomes {
    /// Runs `work` for the first database, and prints its lines.
    pub(crate) fn begin(
        work: impl FnOnce(&mut Output, &mut dyn FnMut(&str)) -> Result<(), ClientError>,
    ) -> Self {
        let mut output = Output::default();
        let first = with_spinner(|progress| work(&mut output, progress));
        output.lines.iter().for_each(print_line);
        Self {
            first,
            json: output.json,
            others: Vec::new(),
            retries: BTreeSet::new(),
        }
    }

    /// Passes the catalog to `work`, and then the databases that it lists or the archive holds.
    pub(crate) fn cover_named(
        &mut self,
        root: &Store,
        scratch: Option<&Path>,
        work: impl Fn(&mut Self, Vec<Named>),
    ) {
        let ids = match named_ids(root) {
            Ok(Some(ids)) => ids,
            Ok(None) => return,
            // The store fails as a whole, which one error explains.
            Err(_) if self.first.is_err() => return,
            Err(error) => return self.first = Err(error.into()),
        };
        let named = |id: &str, name, is_listed| Named {
            name,
            store: root.database(id),
            is_listed,
            is_last_attempt: id == CATALOG_ID,
        };
        let catalog = || named(CATALOG_ID, "_catalog".to_owned(), true);
        work(self, vec![catalog()]);
        let listed = read_catalog(&catalog().store, scratch).unwrap_or_else(|error| {
            print_line("Without the catalog, missing databases cannot be detected.");
            if self.others.pop_if(|last| last["error"].is_null()).is_some() {
                self.add("", &catalog(), Output::default(), Err(error));
            }
            BTreeMap::new()
        });
        let find = |id: &String, listed: &BTreeMap<String, Option<String>>| {
            let name = listed.get(id).cloned().unwrap_or_else(|| {
                restorable_name(&root.database(id)).unwrap_or_else(|_| Some(id.clone()))
            });
            Some(named(id, name?, listed.contains_key(id)))
        };
        let ids: BTreeSet<_> = listed.keys().chain(&ids).collect();
        let ids = ids.into_iter().filter(|id| *id != CATALOG_ID);
        work(self, ids.filter_map(|id| find(id, &listed)).collect());
        if !self.retries.is_empty() {
            note("Some databases have failed. Trying again those that were not purged meanwhile.");
            thread::sleep(RETRY_DELAY);
            let listed = read_catalog(&catalog().store, scratch).unwrap_or(listed);
            let left = self.retries.iter().filter_map(|id| find(id, &listed));
            let left = left
                .map(|named| Named {
                    is_last_attempt: true,
                    ..named
                })
                .collect();
            work(self, left);
        }
    }

    /// Runs `work` for each database, and prints each outcome when it is known.
    pub(crate) fn run(
        &mut self,
        databases: &[Named],
        work: impl Fn(&Named, &mut Output) -> Result<(), ClientError> + Sync,
    ) {
        let work = |database: &Named| {
            let mut output = Output::default();
            (work(database, &mut output), output)
        };
        let mut done = 0;
        in_parallel(databases, work, |database, (result, output)| {
            done += 1;
            let has_waited = matches!(result, Err(ClientError::SnapshotTimeout { .. }));
            if result.is_err() && !database.is_last_attempt && !has_waited {
                self.retries.insert(database.store.database_id().to_owned());
                return;
            }
            let progress = match databases.len() {
                1 => String::new(),
                count => format!("[{done}/{count}] "),
            };
            self.add(&progress, database, output, result);
        });
    }

    fn add(
        &mut self,
        progress: &str,
        database: &Named,
        output: Output,
        result: Result<(), ClientError>,
    ) {
        let Output { lines, mut json } = output;
        let error = result.err().map(|error| error.to_string());
        let verdict = error
            .as_ref()
            .map_or("ok".to_owned(), |error| format!("FAILED: {error}"));
        print_line(format_args!("{progress}{}: {verdict}", database.name));
        for line in lines {
            print_line(format_args!("  {line}"));
        }
        json["name"] = json!(database.name);
        json["id"] = json!(database.store.database_id());
        json["error"] = json!(error);
        self.others.push(json);
    }

    /// Prints the summary, and fails unless the command has succeeded for every database.
    pub(crate) fn finish(mut self) -> Result<(), ClientError> {
        if self.others.is_empty() {
            if !self.json.is_null() {
                print_json(&self.json);
            }
            return self.first;
        }
        let total = self.others.len() + 1;
        let mut failed = self
            .others
            .iter()
            .filter(|other| !other["error"].is_null())
            .count();
        if let Err(error) = self.first {
            print_line(format_args!("default: FAILED: {error}"));
            self.json["error"] = json!(error.to_string());
            failed += 1;
        }
        self.json["databases"] = self.others.into();
        print_json(&self.json);
        if failed > 0 {
            return Err(ClientError::ArchiveIncomplete { failed, total });
        }
        print_line(format_args!(
            "Done for all {total} databases, including the default one and the catalog."
        ));
        Ok(())
    }
}

/// Runs `work` for a few databases at a time, and passes each result to `collect`.
pub(crate) fn in_parallel<'a, T: Send>(
    databases: &'a [Named],
    work: impl Fn(&Named) -> T + Sync,
    mut collect: impl FnMut(&'a Named, T),
) {
    let next = &AtomicUsize::new(0);
    let work = &work;
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for sender in vec![sender; THREADS] {
            scope.spawn(move || {
                while let Some(database) = databases.get(next.fetch_add(1, Ordering::Relaxed)) {
                    drop(sender.send((database, work(database))));
                }
            });
        }
        for (database, result) in results {
            collect(database, result);
        }
    });
}

/// The IDs in the archive, or `None` if its cluster has no catalog.
fn named_ids(root: &Store) -> Result<Option<Vec<String>>, wallaby_archive::Error> {
    let mut ids = root.database_ids()?;
    // A directory can hold stray files.
    ids.retain(|id| id.len() == CATALOG_ID.len());
    if !ids.is_empty() {
        let rejected = root.rejected_ids()?;
        ids.retain(|id| !rejected.contains(id));
        return Ok(Some(ids));
    }
    let state = TimelineTree::load(root)?
        .choose(None)?
        .head
        .and_then(|head| head.state);
    Ok(state.and_then(|state| state.settings.catalog).map(|_| ids))
}

/// The names of the cluster's databases by ID, with `None` for those that are being purged. A
/// database that was deleted before a restore is left out, because only an archive has its data.
/// So is one that is still being created.
fn read_catalog(
    store: &Store,
    scratch: Option<&Path>,
) -> Result<BTreeMap<String, Option<String>>, ClientError> {
    query_catalog(
        store,
        None,
        scratch,
        "SELECT uuid,
             iif(record ->> 'is_purged', NULL, ifnull(name, record ->> 'name' || ' (deleted)'))
         FROM databases
         WHERE record ->> 'source' ISNULL
             OR name NOTNULL AND record ->> 'source' <> 'Empty'
                 AND record -> '$.source.Fork' ISNULL",
    )
}

/// Runs a query for IDs and values on the newest state of the archived catalog.
pub(crate) fn query_catalog(
    store: &Store,
    timeline: Option<TimelineId>,
    scratch: Option<&Path>,
    sql: &str,
) -> Result<BTreeMap<String, Option<String>>, ClientError> {
    let directory = scratch_dir(scratch)?;
    let file = directory.path().join("catalog.db");
    wallaby_archive::restore(
        &TimelineTree::load(&store.cached())?,
        timeline,
        Target::Newest,
        &file,
        &mut |_| {},
    )?;
    let connection = rusqlite::Connection::open(file)?;
    let mut query = connection.prepare(sql)?;
    let rows = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<Result<_, _>>()?)
}

/// The name of a database that the catalog does not list, if a restore could bring it back.
fn restorable_name(store: &Store) -> Result<Option<String>, wallaby_archive::Error> {
    for timeline in TimelineTree::load(store)?.timelines() {
        if timeline.had_snapshot()? {
            return store.label();
        }
    }
    Ok(None)
}

pub(crate) const CATALOG_ID: &str = "00000000-0000-0000-0000-000000000000";
/// The time in which a creation or a purge usually reaches the archive.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Each thread of a verification needs disk space for one database.
const THREADS: usize = 4;
