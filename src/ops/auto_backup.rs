//! `-auto-backup`: a backup of the whole database at intervals, where rqlite's file says. The
//! leader sends it, if something has changed.

use std::time::Duration;

use archive::{Place, PlaceAddress};
use tokio::runtime::Handle;

use super::background::{Background, Pauses};
use crate::node::{BackupForm, BackupRequest, Node, NodeCounter, Refusal};

/// What rqlite's file says.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AutoBackupOptions {
    /// Where it goes.
    pub address: PlaceAddress,
    /// How often.
    pub interval: Duration,
    /// Whether it is compressed by gzip.
    pub is_compressed: bool,
    /// Whether each gets a name of its own, which begins with the time.
    pub has_stamp: bool,
    /// Whether it is compacted first.
    pub is_vacuumed: bool,
}

#[derive(Debug, thiserror::Error)]
enum AutoBackupError {
    #[error(transparent)]
    Node(#[from] Refusal),
    #[error(transparent)]
    Place(#[from] archive::Error),
}

/// Backs a node up until this is dropped. To be called on a runtime.
#[must_use]
pub fn back_up(node: &Node, place: Place, options: AutoBackupOptions) -> Background {
    let work = Work {
        node: node.clone(),
        place,
        options,
        runtime: Handle::current(),
        last: None,
    };
    Background::start("auto-backup", move |pauses| work.run(pauses))
}

struct Work {
    node: Node,
    place: Place,
    options: AutoBackupOptions,
    runtime: Handle,
    /// The hash of the database that was sent last.
    last: Option<String>,
}

impl Work {
    fn run(mut self, pauses: &Pauses) {
        while pauses.wait(self.options.interval) {
            if !self.node.leads() || self.node.check_restored().is_err() {
                self.last = None;
                continue;
            }
            match self.send() {
                Ok(counter) => self.node.counters().count(counter),
                Err(error) => {
                    self.node.counters().count(NodeCounter::UploadsFailed);
                    tracing::warn!(%error, "the automatic backup failed; the next one may not");
                }
            }
        }
    }

    fn send(&mut self) -> Result<NodeCounter, AutoBackupError> {
        let image = self.runtime.block_on(self.node.image())?;
        let bytes = u64::from(image.page_count()) * u64::from(image.page_size());
        let id = image.database_hash();
        drop(image);
        if self.last.as_ref() == Some(&id) {
            return Ok(NodeCounter::UploadsSkipped);
        }
        // Another leader may have sent the same.
        if self.last.is_none() && self.place.id()?.as_ref() == Some(&id) {
            self.last = Some(id);
            return Ok(NodeCounter::UploadsKnown);
        }
        let request = BackupRequest {
            form: if self.options.is_vacuumed {
                BackupForm::Vacuumed
            } else {
                BackupForm::Delete
            },
            is_compressed: self.options.is_compressed,
            is_local: false,
            timeout: PATIENCE,
            caller: None,
        };
        let backup = self.runtime.block_on(self.node.backup(request))?;
        let named = (self.options.has_stamp, id.as_str());
        self.place.put(named, bytes, |out| backup.write_to(out))?;
        self.last = Some(id);
        Ok(NodeCounter::UploadsDone)
    }
}

/// For the leader to say that it leads.
const PATIENCE: Duration = Duration::from_secs(10);
