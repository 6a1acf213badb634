//! `--archive`: the leader uploads its log every second, and page files periodically. Writes never
//! wait for the archive.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `driver` | the tasks that run the writer, the audit and the measurement of the lag |
//! | `policy`, `limits` | the values in which the archivers of a node differ |
//! | `context` | what the tasks share |
//! | `writer` | one step of archiving, and the checks `archive` and `archive_timeline` |
//! | `attach`, `history` | choosing the timeline to continue, or starting a new one |
//! | `attachment`, `page_upload` | uploading log objects and page files |
//! | `audit` | retention, and the checks `archive_integrity` and `archive_verification` |
//! | `marks` | damage and losses that are recorded in the archive, for all databases |
//! | `lag` | the age of the oldest unarchived commit, and the check `clock` |

mod attach;
mod attachment;
mod audit;
mod context;
mod driver;
mod history;
mod lag;
pub(crate) mod limits;
mod marks;
mod old_volume;
mod page_upload;
pub(crate) mod policy;
mod writer;

use std::sync::Arc;

use wallaby_archive::Store;

pub use context::ArchiveOptions;
pub use driver::Archiver;
pub(crate) use driver::ArchiverHandle;
use limits::Limits;
use policy::{Policy, Schedule};
use wallaby_replica::Database;

/// Starts the archiver of the default database. Requires a Tokio runtime.
#[must_use]
pub fn archive(database: &Database, store: Store, options: ArchiveOptions) -> Archiver {
    database.archiving().set_access(store.access());
    let memory = database.config().memory;
    let policy = Policy {
        // With limits of its own, this archiver never waits for those of the named databases.
        limits: Arc::new(Limits::new(memory)),
        log_object_bytes: memory.log_object_bytes(),
        schedule: Schedule::CONTINUOUS,
        // Only the default database can tell whether the archive is this cluster's.
        claims_cluster_name: true,
        label: None,
        restarts_log: false,
        root: None,
    };
    Archiver::start(database, store, options, policy)
}
