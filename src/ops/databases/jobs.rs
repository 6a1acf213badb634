//! The background work of one open replica of a named database.

use futures_util::future::BoxFuture;
use host::Jobs;
use parking_lot::Mutex;

use crate::archiver::Archiver;
use crate::maintenance;
use crate::maintenance::{Maintenance, MaintenanceOptions};
use replica::Database;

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
                archiver.stop().await;
            }
        })
    }
}
