//! WAL checkpoints, which copy WAL frames to the main file.
//!
//! Only the writer thread runs checkpoints, between transactions. All other checkpointers are
//! locked out, so the content of the main file is always known. A checkpoint on another thread
//! would rarely find the WAL idle and could not restart it, so the WAL would grow without bound.

pub(crate) mod backfill;
pub(crate) mod draft;
pub(crate) mod overlay;
pub(crate) mod record;

use std::time::Duration;

use libsqlite3_sys as sqlite;
use rusqlite::Connection;
use wallaby_wal::index::BACKFILL_OFFSET;

use crate::error::Error;
use crate::read::wal_index::{failed, read_header};
use crate::vfs::ffi::{self, ResultCode};

/// The checkpoint mode, as in `sqlite3_wal_checkpoint_v2`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Checkpoint {
    /// Copies as many frames as possible without waiting for readers.
    Passive,
    /// Waits for blocking readers so that all frames can be copied.
    Full {
        /// The busy timeout for blocking readers.
        wait: Duration,
    },
    /// Like `Full`, and also waits until the next transaction can restart the WAL.
    Restart {
        /// The busy timeout for blocking readers.
        wait: Duration,
    },
    /// Like `Restart`, and also truncates the WAL file to zero bytes.
    Truncate {
        /// The busy timeout for blocking readers.
        wait: Duration,
    },
}

/// The progress of checkpointing the WAL.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Backfill {
    /// Whether every frame has been copied to the main file.
    pub complete: bool,
    /// The number of frames in the WAL.
    pub wal_frames: u32,
    /// The number of frames copied to the main file.
    pub backfilled: u32,
    /// Whether a reader or a snapshot blocked some of the requested work.
    pub is_held_back: bool,
}

impl Backfill {
    /// Returns the number of frames that remain to be copied.
    #[must_use]
    pub const fn left(&self) -> u32 {
        self.wal_frames.saturating_sub(self.backfilled)
    }

    /// Reads the current progress from the WAL-index.
    pub(super) fn now(main: ffi::File) -> Result<Self, Error> {
        let wal_frames = read_header(main)?.frame_max;
        let region = main.region(0).map_err(failed("map the WAL-index"))?;
        let backfilled = region.word(BACKFILL_OFFSET);
        Ok(Self {
            complete: backfilled == wal_frames,
            wal_frames,
            backfilled,
            is_held_back: false,
        })
    }
}

impl Checkpoint {
    /// Returns the strongest mode up to this one that does not restart the WAL.
    pub(super) const fn without_restart(self) -> Self {
        match self {
            Self::Restart { wait } | Self::Truncate { wait } => Self::Full { wait },
            other => other,
        }
    }
}

/// Runs a checkpoint. Being blocked by readers is not an error.
pub(super) fn run(
    connection: &Connection,
    main: ffi::File,
    kind: Checkpoint,
) -> Result<Backfill, Error> {
    let (mode, wait) = match kind {
        Checkpoint::Passive => (sqlite::SQLITE_CHECKPOINT_PASSIVE, Duration::ZERO),
        Checkpoint::Full { wait } => (sqlite::SQLITE_CHECKPOINT_FULL, wait),
        Checkpoint::Restart { wait } => (sqlite::SQLITE_CHECKPOINT_RESTART, wait),
        Checkpoint::Truncate { wait } => (sqlite::SQLITE_CHECKPOINT_TRUNCATE, wait),
    };
    connection.busy_timeout(wait)?;
    let result = ffi::checkpoint(connection, mode);
    connection.busy_timeout(Duration::ZERO)?;
    match result {
        // An interrupt meant for a statement that has already finished can hit the checkpoint.
        Ok(()) | Err(ResultCode::INTERRUPT) => Backfill::now(main),
        Err(ResultCode::BUSY) => Ok(Backfill {
            is_held_back: true,
            ..Backfill::now(main)?
        }),
        Err(code) => Err(failed("checkpoint")(code)),
    }
}
