//! One transaction of a load, which the writer thread runs apart from the batches.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use crate::data_dir::scratch::Scratch;
use crate::data_dir::upload::Upload;
use crate::write::submit_lock::SubmitLock;
use wallaby_pages::SubmittedPages;
use wallaby_sql::{CancelToken, Import};
use wallaby_wal::{DatabaseHash, PageCount, Settings};

/// A transaction that is ready to run.
pub struct Load {
    /// How it changes the database.
    pub kind: LoadKind,
    /// Stops it, unless its commit has begun.
    pub cancel_token: CancelToken,
    /// The data of the load.
    pub source: Arc<LoadSource>,
}

/// What all transactions of a load share. Dropping it deletes the files.
pub struct LoadSource {
    /// The data as it arrived.
    pub upload: Arc<Upload>,
    /// The files that were made from the upload.
    pub _converted: Vec<Scratch>,
    /// The settings of the archive that the data comes from.
    pub archived: Option<Settings>,
    /// Keeps other loads out until this one has ended, even if its client has disconnected.
    pub _permit: OwnedSemaphorePermit,
}

/// How a transaction of a load changes the database.
pub enum LoadKind {
    /// Pages of a SQLite file are committed; see [`wallaby_pages::LoadFile`].
    Step(Box<LoadStep>),
    /// SQL or tables are added.
    Import(Import),
}

/// Some pages of a SQLite file.
pub struct LoadStep {
    /// The pages.
    pub pages: SubmittedPages,
    /// The size of the database file afterwards.
    pub page_count: PageCount,
    /// The hash of the whole file if this is the last step (the switch), which replaces page 1 and
    /// makes the loaded database visible. `None` if the step only appends trailing pages.
    pub final_hash: Option<DatabaseHash>,
    /// Held until the outcome is decided, even if the client disconnects.
    pub _lock: Arc<SubmitLock>,
}
