//! Provides the initial data of a new group: from the archive, another database or a survivor.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::archiving::archive_now;
use super::catalog_store::CatalogStore;
use super::directory::copy_all;
use super::messages::{Founding, Purpose};
use super::nodes::Nodes;
use super::opener::Opener;
use super::tables::Tables;
use super::waking;
use super::waking::Waker;
use crate::error::{DatabaseError, Result};
use crate::operations::{Download, Operations};
use crate::record::{DatabaseId, DatabaseRecord, GroupKey, Source};
use crate::registry::Registry;
use replica::{BackupFormat, BackupRequest, Database};
use runtime::blocking::blocking;
use wal::{ClusterId, RestoredFrom, Settings};

/// A SQLite file, and the settings that belong to it.
type Data = (PathBuf, Option<Settings>);

/// Fetches the initial data of the groups that this node founds.
pub(crate) struct Seeds {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    opener: Arc<Opener>,
    waker: Arc<Waker>,
    operations: Option<Arc<dyn Operations>>,
}

impl Seeds {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        opener: &Arc<Opener>,
        waker: &Arc<Waker>,
        operations: Option<Arc<dyn Operations>>,
    ) -> Self {
        Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            opener: Arc::clone(opener),
            waker: Arc::clone(waker),
            operations,
        }
    }

    pub(crate) async fn fetch(&self, plan: &Founding, dir: &Path) -> Result<Option<Data>> {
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
                self.download(Download {
                    source: Some(key.uuid),
                    at: None,
                    successor: Some(key.id),
                    path,
                })
                .await
            }
            Source::Survivor { group, .. } => {
                let data = self.salvage(GroupKey { id: group, ..key }, dir).await?;
                if let Ok(operations) = self.operations() {
                    operations.record_recovery(key.uuid, key.id).await;
                }
                Ok(Some(data))
            }
            Source::Fork { parent, at } => {
                self.fork(Download {
                    source: parent,
                    at,
                    successor: None,
                    path,
                })
                .await
            }
        }
    }

    async fn download(&self, request: Download) -> Result<Option<Data>> {
        let path = request.path.clone();
        let downloaded = self.operations()?.download(request).await?;
        Ok(downloaded.map(|download| (path, download.settings)))
    }

    /// Fetches the data of a fork: the current state from this node's replica of the parent, or an
    /// earlier state from the archive.
    async fn fork(&self, request: Download) -> Result<Option<Data>> {
        self.catalog.refresh().await?;
        let gone = || DatabaseError::Invalid("the source of the fork has been deleted".to_owned());
        let record = |uuid| {
            self.catalog
                .by_uuid(uuid)
                .filter(|record| !record.is_purged)
                .ok_or_else(gone)
        };
        let parent = match request.source.map(record).transpose()? {
            Some(record) => Some((
                self.waker.wake(&record, Purpose::Maintenance).await?,
                record,
            )),
            None => None,
        };
        let data = match (&parent, request.at) {
            (Some((guard, record)), Some(_)) => {
                if !archive_now(
                    &self.nodes,
                    &self.registry,
                    guard.replica().key(),
                    &record.nodes,
                )
                .await
                {
                    return Err(DatabaseError::unavailable(
                        "the source's last commits are not archived",
                    ));
                }
                self.download(request).await?
            }
            (None, Some(_)) => self.download(request).await?,
            (Some((guard, _)), None) => Some(back_up(guard, request.path).await?),
            (None, None) => Some(back_up(&self.default, request.path).await?),
        };
        // A fork has no consumers of changes, no catalog, and no timeline to continue.
        let inherited = |settings: Settings| Settings {
            foreign_keys: settings.foreign_keys,
            ..Settings::default()
        };
        Ok(data.map(|(file, settings)| (file, settings.map(inherited))))
    }

    /// Extracts the database from this node's replica of a group without a quorum. The extraction
    /// works on a copy, so that the replica remains valid if the recovery is abandoned.
    async fn salvage(&self, old: GroupKey, dir: &Path) -> Result<Data> {
        let lock = self.opener.close_alone(self.opener.lock(old).await).await?;
        let mut config = self.opener.config_of(old.id);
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
    async fn has_kept_nodes(&self) -> Result<bool> {
        let default = self.default.clone();
        let old = self.default.group().catalog();
        let cluster = default.archiving().applied_state()?.cluster;
        let before = blocking(move || default.archiving().recovered_from(cluster)).await;
        Ok([Some(cluster), before].contains(&old.map(|location| location.cluster)))
    }

    pub(crate) async fn initialize_catalog(
        &self,
        tables: Tables<'_>,
        source: &Source,
    ) -> Result<()> {
        tables.create().await?;
        if *source == Source::Archive && !self.has_kept_nodes().await? {
            tables.mark_all_for_restore().await?;
        } else {
            tables.change_all(DatabaseRecord::distrust).await?;
        }
        if *source != Source::Archive {
            return Ok(());
        }
        // The archive may hold databases that were created after the catalog's last upload.
        let known = tables.uuids().await?;
        let operations = self.operations()?;
        let mut unknown = operations.list().await?;
        unknown.retain(|uuid| *uuid != DatabaseId::CATALOG && !known.contains(uuid));
        for uuid in unknown {
            let Some(name) = operations.label(uuid).await? else {
                continue;
            };
            let mut record = DatabaseRecord::new(uuid, name, Source::Archive);
            if !tables.put(&record).await? {
                let taken =
                    std::mem::replace(&mut record.name, format!("restored-{uuid}").parse()?);
                tracing::warn!(%taken, name = %record.name, "two archived databases have one name");
                tables.put(&record).await?;
            }
        }
        Ok(())
    }

    fn operations(&self) -> Result<&dyn Operations> {
        let missing = || DatabaseError::Invalid("this node has no archive".to_owned());
        self.operations.as_deref().ok_or_else(missing)
    }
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
