//! The state that the procedures for named databases work on.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::catalog_store::CatalogStore;
use super::messages::Report;
use super::nodes::{NodeList, Nodes};
use super::open_replica::OpenReplica;
use super::replicas::Replicas;
use super::top::Gatherings;
use crate::catalog::Catalog;
use crate::config::DatabasesConfig;
use crate::error::{DatabaseError, Result};
use crate::operations::Operations;
use crate::record::{DatabaseId, GroupKey};
use replica::Database;
use runtime::tasks::Tasks;
use transport::GroupId;

/// The parts of a host that manage named databases. None of them refers back to this.
pub(crate) struct Context {
    pub(crate) config: DatabasesConfig,
    pub(crate) has_users: bool,
    pub(crate) default: Database,
    pub(crate) catalog: Catalog,
    pub(crate) store: CatalogStore,
    pub(crate) nodes: Nodes,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) tasks: Tasks,
    /// One permit for each group that this node is waking. Without a limit, two nodes could fill
    /// their places with groups that each wait for a place on the other.
    pub(crate) wakes: Semaphore,
    /// One permit for each request that is collecting statement statistics.
    pub(crate) gatherings: Gatherings,
    /// Held while this node founds the catalog. Has the error of the last attempt.
    pub(crate) catalog_founding: tokio::sync::Mutex<Option<DatabaseError>>,
    /// The nodes that clients of this node are removing, and when each request lapses.
    pub(crate) draining: Mutex<BTreeMap<String, Instant>>,
}

impl Context {
    /// The group of the catalog, unless there is none or it is that of an earlier cluster.
    pub(crate) fn catalog_key(&self) -> Option<GroupKey> {
        let location = self.default.group().catalog()?;
        let cluster = self.nodes.endpoint(GroupId::DEFAULT).cluster();
        (Some(location.cluster) == cluster).then_some(GroupKey {
            uuid: DatabaseId::CATALOG,
            id: GroupId(location.group.0),
        })
    }

    /// Whether the group holds the current data of its database, which may be deleted.
    pub(crate) fn is_published(&self, key: GroupKey) -> bool {
        match key.uuid {
            DatabaseId::CATALOG => self.catalog_key() == Some(key),
            uuid => self
                .catalog
                .by_uuid(uuid)
                .is_some_and(|record| record.key() == Some(key)),
        }
    }

    pub(crate) fn operations(&self) -> Result<&dyn Operations> {
        let missing = || DatabaseError::Invalid("this node has no archive".to_owned());
        self.config.operations.as_deref().ok_or_else(missing)
    }

    /// Applies the size limit, and starts the jobs of a published group.
    pub(crate) fn configure(&self, replica: &OpenReplica) {
        let OpenReplica { key, database, .. } = replica;
        // A restore must not fail because the limit was lowered below the size.
        if !self.is_published(*key) {
            return;
        }
        let record = self.catalog.by_uuid(key.uuid);
        database.set_size_limit(record.and_then(|record| record.size_limit_bytes));
        let mut state = replica.state.lock();
        if let (Ok(operations), None, false) = (self.operations(), &state.jobs, state.is_closed) {
            state.jobs = Some(operations.start(key.uuid, &self.catalog, database).into());
        }
    }

    /// Fetches the reports of all nodes.
    pub(crate) async fn poll(&self) -> Arc<NodeList> {
        self.nodes.poll(self.report()).await
    }

    pub(crate) fn report(&self) -> Report {
        let mut open = self.replicas.all();
        let status = self.default.monitor().status();
        open.retain(|replica| replica.key.uuid != DatabaseId::CATALOG);
        let mut inventory = self.replicas.inventory.lock();
        let mut draining = self.draining.lock();
        draining.retain(|_, until| *until > Instant::now());
        Report {
            zone: self.config.zone.clone(),
            replicas: self.config.replicas,
            has_users: self.has_users,
            catalog_raft_id: self
                .store
                .attached()
                .map(|catalog| catalog.group().raft_id()),
            has_inventory: inventory.is_taken,
            has_disk_problem: status.low_disk_space.is_some() || status.disk_hung.is_some(),
            open: open.len(),
            leaders: open
                .iter()
                .filter(|replica| replica.database.is_leader())
                .count(),
            broken: inventory.broken.iter().map(|key| key.id).collect(),
            draining: draining.keys().cloned().collect(),
            problems: inventory
                .all_problems()
                .take(PROBLEMS_MAX)
                .cloned()
                .collect(),
        }
    }
}

const PROBLEMS_MAX: usize = 100;
