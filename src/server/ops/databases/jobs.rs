//! The background work of one open replica of a named database.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use wallaby_host::Jobs;

use crate::archiver::Archiver;
use crate::maintenance;
use crate::maintenance::{Maintenance, MaintenanceOptions};
use wallaby_replica::Database;

/// Owns the replica's archiver and maintenance timers. Dropping it ends their tasks.
pub(super) struct ReplicaJobs {
    database: Database,
    options: MaintenanceOptions,
    archiver: Option<Archiver>,
    maintenance: Mutex<Option<Maintenance>>,
}

impl ReplicaJobs {
    pub(super) fn start(
        database: &Database,
        archiver: Option<Archiver>,
        options: MaintenanceOptions,
    ) -> Self {
        Self {
            database: database.clone(),
            options,
            archiver,
            maintenance: Mutex::new(Some(Maintenance::start(database, options))),
        }
    }
}

impl Jobs for ReplicaJobs {
    fn drain(&self) -> BoxFuture<'_, bool> {
        match &self.archiver {
            Some(archiver) => Box::pin(archiver.drain()),
            None => Box::pin(async { true }),
        }
    }

    fn drain_if_fast(&self) -> BoxFuture<'_, ()> {
        match &self.archiver {
            Some(archiver) => Box::pin(archiver.drain_if_fast()),
            None => Box::pin(async {}),
        }
    }

    fn is_drained(&self) -> bool {
        self.archiver.as_ref().is_none_or(Archiver::is_drained)
    }

    fn defers_eviction(&self, reprieves: &Arc<Semaphore>) -> bool {
        let archiver = self.archiver.as_ref();
        archiver.is_some_and(|archiver| archiver.defers_eviction(reprieves))
    }

    fn review(&self, verifies: bool, selects: bool) -> BoxFuture<'_, bool> {
        match &self.archiver {
            Some(archiver) => Box::pin(archiver.review(verifies, selects)),
            None => Box::pin(async { false }),
        }
    }

    fn maintain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            maintenance::run_all(&self.database, self.options).await;
            if let Some(archiver) = &self.archiver {
                archiver.maintain().await;
            }
        })
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        *self.maintenance.lock() = None;
        Box::pin(async {
            if let Some(archiver) = &self.archiver {
                archiver.suspend().await;
            }
        })
    }
}
