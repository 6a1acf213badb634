//! Founds a Raft group and loads its initial data: for a new database, a fork, a restore and a
//! recovery alike.
//!
//! Each attempt has a new group ID that only one node initializes. Clients reach a group only after
//! it is published, so an interrupted attempt is simply discarded.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::directory::copy_all;
use super::messages::{Founding, Purpose, Request};
use super::replicas::IfBroken;
use super::tables::Tables;
use super::{moves, waking};
use crate::error::{DatabaseError, Result};
use crate::operations::Download;
use crate::record::{DatabaseId, DatabaseRecord, GroupKey, Source};
use replica::{BackupFormat, BackupRequest, Database};
use runtime::blocking::blocking;
use wal::{ClusterId, RestoredFrom, Settings};

/// A directory for initial data, which is deleted with this value.
struct Scratch(PathBuf, Handle);

impl Drop for Scratch {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.0);
        // The next start deletes whatever remains.
        self.1.spawn_blocking(|| std::fs::remove_dir_all(dir));
    }
}

/// A SQLite file, and the settings that belong to it.
type Data = (PathBuf, Option<Settings>);

/// Has the first node of the plan found the group. Returns the index of the initial data.
pub(crate) async fn delegate(context: &Arc<Context>, plan: Founding) -> Result<u64> {
    let founder = plan.nodes.first().unwrap_or(&context.nodes.own).clone();
    let local = Box::pin(found(context, plan.clone()));
    context
        .nodes
        .call_or(&founder, &Request::Found(plan), COPY_TIMEOUT, local)
        .await
}

/// Serves [`Request::Found`].
pub(crate) async fn found(context: &Arc<Context>, plan: Founding) -> Result<u64> {
    let key = plan.key;
    let is_catalog = plan.key.uuid == DatabaseId::CATALOG;
    let dir = context
        .replicas
        .directory
        .scratch()
        .join(key.id.to_string());
    let scratch = Scratch(dir, Handle::current());
    let data = fetch(context, &plan, &scratch.0).await?;
    if data.is_none() && plan.source != Source::Empty && !is_catalog {
        return Err(DatabaseError::Invalid(
            "the archive has no state of the database".to_owned(),
        ));
    }
    let members = moves::prepare_all(context, key, &plan.nodes, &[]).await?;
    let lock = context.replicas.lock(key).await;
    let guard = waking::open(context, lock, Purpose::Maintenance, IfBroken::Fail).await?;
    guard.group().initialize(&members).await?;
    let nodes = context.nodes.list();
    let elected = timeout(nodes.allow_for_syncs(waking::LEADER_TIMEOUT), async {
        while !guard.is_leader() {
            sleep(Duration::from_millis(2)).await;
        }
    });
    elected
        .await
        .map_err(|_| DatabaseError::unavailable("the new replicas did not reply"))?;
    if let Some((file, settings)) = data {
        let record = context.catalog.by_uuid(key.uuid);
        let fork = record.filter(|_| matches!(plan.source, Source::Fork { .. }));
        guard.set_size_limit(fork.and_then(|record| record.size_limit_bytes));
        let upload = guard.restoring().adopt(file).await?;
        guard
            .restoring()
            .load(upload, settings, nodes.allow_for_syncs(LOAD_TIMEOUT))
            .await?;
    }
    if is_catalog {
        initialize_catalog(context, Tables(&guard), &plan.source).await?;
    } else if let Some(text) = describe(&plan.source) {
        guard.restoring().record_event(&text);
    }
    // The group should still be awake when it is published, and when its first client comes.
    let published_by = tokio::time::Instant::now() + nodes.allow_for_syncs(PUBLICATION_TIME);
    guard.replica.state.lock().next_attempt = Some(published_by);
    Ok(guard.group().applied_index())
}

/// Describes a founding for the recent events. A fork's users may not know the name of its source.
fn describe(source: &Source) -> Option<String> {
    Some(match source {
        Source::Empty | Source::Undecided => return None,
        Source::Archive => "restored from the archive".to_owned(),
        Source::Survivor { node, .. } => format!("recovered from the replica on node {node}"),
        Source::Fork { at: None, .. } => "created as a fork".to_owned(),
        Source::Fork { at: Some(at), .. } => {
            let micros = at.duration_since(UNIX_EPOCH).ok()?.as_micros();
            let at = DateTime::<Utc>::from_timestamp_micros(micros.try_into().ok()?)?;
            format!("restored from the archive as of {at}")
        }
    })
}

async fn fetch(context: &Arc<Context>, plan: &Founding, dir: &Path) -> Result<Option<Data>> {
    if plan.source != Source::Empty {
        let dir = dir.to_owned();
        blocking(|| std::fs::create_dir_all(dir))
            .await
            .map_err(DatabaseError::unavailable)?;
    }
    let key = plan.key;
    let path = dir.join("seed.sqlite");
    match plan.source {
        Source::Empty | Source::Undecided => Ok(None),
        Source::Archive => {
            download(
                context,
                Download {
                    source: Some(key.uuid),
                    at: None,
                    successor: Some(key.id),
                    path,
                },
            )
            .await
        }
        Source::Survivor { group, .. } => {
            let data = salvage(context, GroupKey { id: group, ..key }, dir).await?;
            if let Ok(operations) = context.operations() {
                operations.record_recovery(key.uuid, key.id).await;
            }
            Ok(Some(data))
        }
        Source::Fork { parent, at } => {
            fork(
                context,
                Download {
                    source: parent,
                    at,
                    successor: None,
                    path,
                },
            )
            .await
        }
    }
}

async fn download(context: &Context, request: Download) -> Result<Option<Data>> {
    let path = request.path.clone();
    let downloaded = context.operations()?.download(request).await?;
    Ok(downloaded.map(|download| (path, download.settings)))
}

/// This node has a replica of the parent, from which it takes the current state.
async fn fork(context: &Arc<Context>, request: Download) -> Result<Option<Data>> {
    context.store.refresh().await?;
    let gone = || DatabaseError::Invalid("the source of the fork has been deleted".to_owned());
    let record = |uuid| {
        context
            .catalog
            .by_uuid(uuid)
            .filter(|record| !record.is_purged)
            .ok_or_else(gone)
    };
    let parent = match request.source.map(record).transpose()? {
        Some(record) => Some((
            waking::wake(context, &record, Purpose::Maintenance).await?,
            record,
        )),
        None => None,
    };
    let data = match (&parent, request.at) {
        (Some((guard, record)), Some(_)) => {
            if !archive_now(context, guard.replica.key, &record.nodes).await {
                return Err(DatabaseError::unavailable(
                    "the source's last commits are not archived",
                ));
            }
            download(context, request).await?
        }
        (None, Some(_)) => download(context, request).await?,
        (Some((guard, _)), None) => Some(back_up(guard, request.path).await?),
        (None, None) => Some(back_up(&context.default, request.path).await?),
    };
    // A fork has no consumers of changes, no catalog, and no timeline to continue.
    let inherited = |settings: Settings| Settings {
        foreign_keys: settings.foreign_keys,
        ..Settings::default()
    };
    Ok(data.map(|(file, settings)| (file, settings.map(inherited))))
}

async fn back_up(database: &Database, path: PathBuf) -> Result<Data> {
    database.catch_up(waking::LEADER_TIMEOUT).await?;
    let request = BackupRequest {
        format: BackupFormat::Wal,
        is_compressed: false,
        is_local: true,
        timeout: waking::LEADER_TIMEOUT,
        caller: None,
    };
    let backup = database.backup(request).await?;
    let settings = database.archiving().applied_state()?.settings;
    let kept = blocking(move || backup.keep_for_fork(&path).map(|()| (path, Some(settings))));
    Ok(kept.await?)
}

/// Works on a copy, so that the replica remains valid if the recovery is abandoned.
async fn salvage(context: &Context, old: GroupKey, dir: &Path) -> Result<Data> {
    let replicas = &context.replicas;
    let lock = replicas.close_alone(replicas.lock(old).await).await?;
    let mut config = replicas.config_of(old.id);
    let original = std::mem::replace(&mut config.data_dir, dir.to_owned());
    blocking(move || {
        let failed = |error: &dyn std::fmt::Display| {
            DatabaseError::Invalid(format!("cannot read the surviving replica: {error}"))
        };
        copy_all(&original, &config.data_dir).map_err(|error| failed(&error))?;
        drop(lock);
        let (file, mut settings) =
            replica::salvage(config, old.id).map_err(|error| failed(&error))?;
        settings.restored_from = Some(RestoredFrom {
            cluster: ClusterId(old.id.0),
            commit: None,
        });
        Ok((file, Some(settings)))
    })
    .await
}

/// Whether the replicas in the old catalog are those of this cluster, or of the one that it
/// continues after `peers.json`.
async fn has_kept_nodes(context: &Context) -> Result<bool> {
    let default = context.default.clone();
    let old = context.default.group().catalog();
    let cluster = default.archiving().applied_state()?.cluster;
    let before = blocking(move || default.archiving().recovered_from(cluster)).await;
    Ok([Some(cluster), before].contains(&old.map(|location| location.cluster)))
}

async fn initialize_catalog(context: &Context, tables: Tables<'_>, source: &Source) -> Result<()> {
    tables.create().await?;
    if *source == Source::Archive && !has_kept_nodes(context).await? {
        tables.mark_all_for_restore().await?;
    } else {
        tables.change_all(DatabaseRecord::distrust).await?;
    }
    if *source != Source::Archive {
        return Ok(());
    }
    // These were created after the catalog's last upload.
    let known = tables.uuids().await?;
    let operations = context.operations()?;
    let mut unknown = operations.list().await?;
    unknown.retain(|uuid| *uuid != DatabaseId::CATALOG && !known.contains(uuid));
    for uuid in unknown {
        let Some(name) = operations.label(uuid).await? else {
            continue;
        };
        let mut record = DatabaseRecord::new(uuid, name, Source::Archive);
        if !tables.put(&record).await? {
            let taken = std::mem::replace(&mut record.name, format!("restored-{uuid}").parse()?);
            tracing::warn!(%taken, name = %record.name, "two archived databases have one name");
            tables.put(&record).await?;
        }
    }
    Ok(())
}

/// Gives the leader of an open group, which is one of `names`, a moment to upload its commits.
/// Returns whether it has.
pub(crate) async fn archive_now(context: &Context, key: GroupKey, names: &[String]) -> bool {
    let nodes = context.nodes.list();
    let request = Request::Archive(key);
    let calls = names
        .iter()
        .filter(|name| nodes.is_reachable(name))
        .map(|name| {
            let local = Box::pin(archive_here(context, key));
            context
                .nodes
                .call_or(name, &request, ARCHIVE_TIMEOUT, local)
        });
    join_all(calls).await.contains(&Ok(true))
}

/// Serves [`Request::Archive`].
pub(crate) async fn archive_here(context: &Context, key: GroupKey) -> Result<bool> {
    match context.replicas.get(key) {
        Some(replica) => Ok(replica.archive(ARCHIVE_TIMEOUT).await),
        None => Ok(false),
    }
}

/// For a request that copies a whole database. It fails much sooner if its node does.
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);
/// In addition to the time that the size of the data requires.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);
const PUBLICATION_TIME: Duration = Duration::from_secs(1);
