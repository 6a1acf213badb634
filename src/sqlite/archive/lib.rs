//! Continuous backup to an object store, and point-in-time recovery from it.
//!
//! An archive holds one or more [timelines](Timeline), each a linear history of the database.
//! Timeline 1 is stored directly under the archive URL, and timeline `N` under `timelines/N/`:
//!
//! | Key within a timeline | Content | Written |
//! |---|---|---|
//! | `wallaby/<after>.<sequence>.log` | log object: a [`Batch`] of Raft entries | every second |
//! | `wallaby/<index>-<index>.log` | anchor: the [`State`] at an index | before each page file |
//! | `ltx/0/<first>-<last>.ltx` | incremental page file: [changed pages](ltx) | every 5 minutes |
//! | `ltx/9/<1>-<last>.ltx` | snapshot: a page file with all pages | daily |
//!
//! Numbers have 16 hexadecimal digits. Page files use Litestream's format and layout, so on S3
//! their folders are `0000` and `0009`. The folder `timelines/` also holds the [`TimelineTree`]: a
//! [`Record`] for each timeline, [`Tag`]s, [`Mark`]s, the [`Origin`], and any [`ClusterName`]. Each
//! [named database](Store::database) has the same layout under `databases/<ID>/`.
//!
//! Invariants:
//! * Objects are never overwritten, except empty ones, marks, labels, the origin and the cluster
//!   name. A record may be stored again with the same content.
//! * The key of a log object depends only on its predecessor, and the object is created
//!   conditionally. Of two writers that extend a timeline, exactly one succeeds, without a lease.
//! * A writer stores an anchor or page file only for an index up to which the timeline's log equals
//!   its own. Objects with equal keys therefore describe equal databases.
//! * Every anchor and delta carries the hash of the whole database, and a restore checks each one.
//!
//! This crate does not depend on a running cluster. The `ops` crate supplies the data to archive.

mod address;
mod aws_profile;
mod backup_store;
mod batch;
mod bucket_http;
mod cluster_name;
mod databases;
mod encryption;
mod error;
mod http;
mod key_choice;
pub mod log;
pub mod ltx;
mod mark;
mod multipart;
mod name;
mod objects;
mod origin;
mod page_file;
mod page_set;
mod providers;
mod relay;
mod replay;
mod restore;
mod restored_file;
mod retention;
mod rotation;
mod s3;
mod small_objects;
mod source_file;
mod staging;
mod state;
mod store;
mod tag;
mod target;
#[cfg(test)]
mod tests;
mod timeline;
mod timeline_tree;
pub mod timestamp;
mod upload;
mod verify;
mod window;

pub use address::{check_parameters, redact};
pub use backup_store::{BackupAddress, BackupStore, StoredBackup};
pub use batch::{BATCH_ENTRIES_MAX, Batch};
pub use cluster_name::{ClusterName, InvalidClusterName};
pub use encryption::ArchiveKey;
pub use error::{Error, store_remedy};
pub use mark::Mark;
pub use name::{Folder, Name, TimelineId};
pub use origin::Origin;
pub use page_file::PageFile;
pub use page_set::PageSet;
pub use relay::{Relay, RelayJob, RelayOperation, RelayTransport, RelayedArchive};
pub use restore::{Restored, check_leftovers, restore};
pub use retention::{Retention, expire};
pub use s3::S3Location;
pub use source_file::SourceFile;
pub use state::State;
pub use store::{RequestCounts, Store};
pub use tag::{Tag, TagKind};
pub use target::Target;
pub use timeline::{Branch, EmbeddedAnchor, Reason, Record, Timeline};
pub use timeline_tree::TimelineTree;
pub use upload::Upload;
pub use verify::{Verified, verify};
pub use window::{Defect, Depth, Span, Window, windows_json};
