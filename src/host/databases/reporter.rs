//! Builds the report that this node gives the others, and collects their reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::catalog_store::CatalogStore;
use super::inventory::Inventory;
use super::messages::Report;
use super::nodes::{NodeList, Nodes};
use crate::config::HostConfig;
use crate::record::DatabaseId;
use crate::registry::Registry;
use replica::Database;

/// The source of this node's [`Report`].
pub(crate) struct Reporter {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    registry: Arc<Registry>,
    inventory: Arc<Inventory>,
    zone: Option<String>,
    replicas: usize,
    has_users: bool,
    /// The nodes that clients of this node are removing, and when each request expires.
    draining: Mutex<BTreeMap<String, Instant>>,
}

impl Reporter {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        registry: &Arc<Registry>,
        inventory: &Arc<Inventory>,
        config: &HostConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            registry: Arc::clone(registry),
            inventory: Arc::clone(inventory),
            zone: config.databases.zone.clone(),
            replicas: config.databases.replicas,
            has_users: config.credential_store.is_some(),
            draining: Mutex::default(),
        })
    }

    /// Reports for the time `period` that `node` is being removed, so that its replicas move away.
    pub(crate) fn mark_draining(&self, node: &str, period: Duration) {
        self.draining
            .lock()
            .insert(node.to_owned(), Instant::now() + period);
    }

    /// Fetches the reports of all nodes, including this one.
    pub(crate) async fn poll(&self) -> Arc<NodeList> {
        self.nodes.poll(self.report()).await
    }

    pub(crate) fn report(&self) -> Report {
        let mut open = self.registry.all();
        let status = self.default.monitor().status();
        open.retain(|replica| replica.key().uuid != DatabaseId::CATALOG);
        let inventory = self.inventory.report();
        let mut draining = self.draining.lock();
        draining.retain(|_, until| *until > Instant::now());
        Report {
            zone: self.zone.clone(),
            replicas: self.replicas,
            has_users: self.has_users,
            catalog_raft_id: self
                .catalog
                .attached()
                .map(|catalog| catalog.group().raft_id()),
            has_disk_problem: status.low_disk_space.is_some() || status.disk_hung.is_some(),
            open: open.len(),
            leaders: open
                .iter()
                .filter(|replica| replica.database().is_leader())
                .count(),
            draining: draining.keys().cloned().collect(),
            ..inventory
        }
    }
}
