//! Bootstraps a Raft group and loads its initial data: for a new database, a fork, a restore and a
//! recovery alike.
//!
//! Each attempt has a new group ID that only one node initializes. Clients reach a group only after
//! it is published, so an interrupted attempt is simply discarded.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use tokio::time::{sleep, timeout};

use super::moves::Mover;
use super::seeds::Seeds;
use crate::catalog::store::CatalogStore;
use crate::catalog::tables::Tables;
use crate::error::{DatabaseError, Result};
use crate::lifecycle::directory::Scratch;
use crate::lifecycle::eviction::Policy;
use crate::lifecycle::machine::{Event, IfBroken};
use crate::lifecycle::opener::Opener;
use crate::lifecycle::table::ReplicaTable;
use crate::peers::messages::{Bootstrap, COPY_TIMEOUT};
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseId, GroupKey, Source};

/// Bootstraps groups, on this node or through another one.
pub(crate) struct Bootstrapper {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    opener: Arc<Opener>,
    mover: Arc<Mover>,
    seeds: Seeds,
    /// The directory that holds the initial data of the groups that are being bootstrapped.
    scratch: PathBuf,
}

impl Bootstrapper {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        opener: &Arc<Opener>,
        mover: &Arc<Mover>,
        seeds: Seeds,
        scratch: PathBuf,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            opener: Arc::clone(opener),
            mover: Arc::clone(mover),
            seeds,
            scratch,
        })
    }

    /// Has the first node of the plan bootstrap the group. Returns the index of the initial data.
    pub(crate) async fn delegate(&self, plan: Bootstrap) -> Result<u64> {
        let bootstrapper = plan.nodes.first().unwrap_or(self.nodes.own()).clone();
        let local = Box::pin(self.bootstrap(plan.clone()));
        self.nodes
            .call_or(&bootstrapper, &plan, COPY_TIMEOUT, local)
            .await
    }

    /// Fetches the initial data, creates the replicas, and loads the data as the group's first
    /// leader. Returns the log index of the data. Serves [`Bootstrap`].
    pub(crate) async fn bootstrap(&self, plan: Bootstrap) -> Result<u64> {
        let key = plan.key;
        let is_catalog = plan.key.uuid == DatabaseId::CATALOG;
        let dir = self.scratch.join(key.id.to_string());
        let scratch = Scratch::new(dir);
        let data = self.seeds.fetch(&plan, scratch.path()).await?;
        if data.is_none() && plan.source != Source::Empty && !is_catalog {
            return Err(DatabaseError::Invalid(
                "the archive has no state of the database".to_owned(),
            ));
        }
        let members = self.mover.prepare_all(key, &plan.nodes, &[]).await?;
        let guard = self.table.open(key, IfBroken::Fail).await?;
        guard.group().initialize(&members).await?;
        let nodes = self.nodes.list();
        let elected = timeout(nodes.allow_for_syncs(Policy::LEADER_TIMEOUT), async {
            while !guard.is_leader() {
                sleep(Duration::from_millis(2)).await;
            }
        });
        elected
            .await
            .map_err(|_| DatabaseError::unavailable("the new replicas did not reply"))?;
        if let Some((file, settings)) = data {
            let limit_of = |uuid| self.catalog.by_uuid(uuid)?.size_limit_bytes;
            // A source above its own limit must remain forkable.
            if let Source::Fork { parent, .. } = plan.source
                && parent.and_then(limit_of) != limit_of(key.uuid)
            {
                guard.set_size_limit(limit_of(key.uuid));
            }
            let mut upload = guard.restoring().adopt(file).await?;
            if !matches!(plan.source, Source::Survivor { .. }) {
                upload = upload.verified();
            }
            guard
                .restoring()
                .load(upload, settings, nodes.allow_for_syncs(LOAD_TIMEOUT))
                .await?;
        }
        if is_catalog {
            self.seeds
                .initialize_catalog(Tables(&guard), &plan, scratch.path())
                .await?;
        } else if let Some(text) = describe(&plan.source) {
            guard.restoring().record_event(&text);
        }
        // The group should still be awake when it is published, and when its first client comes.
        let time = nodes.allow_for_syncs(PUBLICATION_TIME);
        self.table.report(guard.replica(), Event::Postponed(time));
        Ok(guard.group().applied_index())
    }

    /// Removes this node's replica of a catalog that was never published. Serves `Discard`.
    pub(crate) async fn discard(&self, key: GroupKey) -> Result<()> {
        if key.uuid == DatabaseId::CATALOG && !self.catalog.is_published(key) {
            self.opener.remove(key, true).await
        } else {
            Ok(())
        }
    }
}

/// Describes a bootstrap for the recent events. A fork's users may not know the name of its source.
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

/// The timeout for loading the initial data, in addition to the time that its size requires.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const PUBLICATION_TIME: Duration = Duration::from_secs(1);
