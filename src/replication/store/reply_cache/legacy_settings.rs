//! Reads the settings in log entries of version 0.2, which are cached replies with reserved IDs.
//!
//! Version 0.3 does not rewrite its log, so it retains such entries and sends them to new members.
//! A member that skipped them would silently have other settings than its peers.

use super::MetadataReader;
use wallaby_wal::{CommitTime, SessionSecret, Settings};

/// The settings after the entry at `index`, which has this timestamp and metadata.
pub(crate) fn apply(
    mut settings: Settings,
    index: u64,
    time: CommitTime,
    metadata: &[u8],
) -> Settings {
    for cached in MetadataReader(metadata) {
        match (cached.key.id, cached.key.content) {
            (1, value) => {
                settings.foreign_keys = Some(value == ON);
                settings.foreign_keys_time = time;
            }
            (2, time) => settings.last_commit = CommitTime(time),
            (4, LOADED) => (settings.created_by, settings.awaits_restore) = (None, false),
            (4, cluster) => settings.created_by = Some(cluster),
            (5, cluster) => settings.awaits_restore = settings.created_by == Some(cluster),
            (6, _) => settings.session_secret = cached.reply().try_into().ok().map(SessionSecret),
            (7, value) => settings.capture_index = (value == ON).then_some(index),
            (8, value @ INDEX_ZERO..) => settings.webhook_index = Some(value - INDEX_ZERO),
            (8, value) => settings.webhook_index = (value == ON).then_some(index),
            _ => {}
        }
    }
    settings
}

const ON: u64 = 2;
const LOADED: u64 = 2;
/// The value that stands for an acknowledged index of zero.
const INDEX_ZERO: u64 = 3;
