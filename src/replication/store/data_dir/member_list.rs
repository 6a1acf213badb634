//! The `members` file: the last known membership, which is readable without the Raft log.
//!
//! | Line | Content |
//! |---|---|
//! | `member` | Raft ID (hexadecimal), `voter` or `learner`, Raft address; one line per member |
//! | `directory` | The fingerprint of the data directory (hexadecimal) |
//! | last | The hexadecimal CRC-32 of the preceding lines |

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use xxhash_rust::xxh3::xxh3_128;

use crate::data_dir::{PLAN_FILE, text_file};
use wallaby_raft_log::Membership;
use wallaby_runtime::error::Error;

/// The content of the `members` file.
#[derive(Default)]
pub struct MemberList {
    /// The Raft address of each member, by Raft ID.
    pub addrs: BTreeMap<u64, String>,
    /// Whether the file was written in another directory, or `None` if that is unknown.
    pub is_copy: Option<bool>,
}

impl MemberList {
    /// Reads the list. The file is only a hint, so an error is logged and yields an empty list.
    pub fn load(dir: &Path) -> Self {
        let text = match text_file::load(dir, FILE) {
            Ok(text) => text.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(%error, "failed to read the list of cluster members");
                return Self::default();
            }
        };
        let member = |line: &str| {
            let mut words = line.strip_prefix("member ")?.split(' ');
            let id = u64::from_str_radix(words.next()?, 16).ok()?;
            Some((id, words.nth(1)?.to_owned()))
        };
        let recorded = text
            .lines()
            .find_map(|line| line.strip_prefix("directory "));
        Self {
            addrs: text.lines().filter_map(member).collect(),
            is_copy: recorded.zip(fingerprint(dir)).map(|(old, new)| old != new),
        }
    }

    /// Whether the file exists, and has the right checksum.
    #[must_use]
    pub fn is_intact(dir: &Path) -> bool {
        matches!(text_file::load(dir, FILE), Ok(Some(_)))
    }

    /// Atomically replaces the list.
    pub fn save(dir: &Path, config: &Membership) -> Result<(), Error> {
        let voters: BTreeSet<u64> = config.voter_ids().collect();
        let mut text = String::new();
        for (id, member) in config.nodes() {
            let role = if voters.contains(id) {
                "voter"
            } else {
                "learner"
            };
            text += &format!("member {id:x} {role} {}\n", member.raft_addr);
        }
        if let Some(fingerprint) = fingerprint(dir) {
            text += &format!("directory {fingerprint}\n");
        }
        text_file::save(dir, FILE, text)
    }
}

/// Whether the node in `dir` has been a member of a cluster, and so can find its peers by itself.
#[must_use]
pub fn has_joined(dir: &Path) -> bool {
    !MemberList::load(dir).addrs.is_empty() || dir.join(PLAN_FILE).exists()
}

/// A value that survives renaming the directory or mounting its volume elsewhere, but not copying
/// it. The device number is left out, because it can change with each mount.
fn fingerprint(dir: &Path) -> Option<String> {
    let metadata = fs::metadata(dir).ok()?;
    // Two new file systems assign the same inode numbers.
    let created = metadata.created().unwrap_or(UNIX_EPOCH);
    let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
    let both = format!("{} {}", metadata.ino(), created.as_nanos());
    Some(format!("{:032x}", xxh3_128(both.as_bytes())))
}

const FILE: &str = "members";
