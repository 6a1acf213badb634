//! The archive: every state of a database, in an object store outside the cluster.
//!
//! | below the archive's address | holds | made |
//! |---|---|---|
//! | `wallaby/<begin>-<last>.log` | a [`Batch`]: the deltas after an entry | every second |
//! | `ltx/0/<first>-<last>.ltx` | [pages](ltx) that changed, as they were last | in minutes |
//! | `ltx/9/<1>-<last>.ltx` | all pages | daily |
//!
//! On S3 the folders of LTX files are `0000` and `0009`, because Litestream looks there. The
//! numbers are indexes of the log, of 16 hexadecimal digits. The LTX files are Litestream's format
//! in Litestream's places, so there is a second way out that we did not write.
//!
//! Invariants:
//! * Only committed entries are archived, and those are the same everywhere. So it does no harm if
//!   two nodes do it at once, and nobody needs a lease.
//! * Where an LTX file ends a batch begins, which says what the hash of the database is there. Each
//!   delta says it again. Nothing is restored whose hash is another.
//!
//! It must never know of a cluster: whoever feeds it is `ops`.

mod batch;
mod clouds;
mod copy;
mod error;
mod http;
pub mod ltx;
pub mod moment;
mod name;
mod objects;
mod page_set;
mod parts;
mod place;
mod rebuilt;
mod restore;
mod sealed;
mod spans;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod verify;

pub use batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, Batch};
pub use copy::{Copy, expire};
pub use error::Error;
pub use name::{Kind, Name};
pub use page_set::PageSet;
pub use place::{Place, PlaceAddress, StoredBackup};
pub use restore::{Restored, Target, check_leftovers, restore};
pub use sealed::ArchiveKey;
pub use spans::{Moment, Span, log_after, spans, wholes};
pub use state::State;
pub use store::{Store, Upload};
pub use verify::{Verified, verify};
