//! Reads the settings of version 0.2, which stored each as a cached reply with a reserved ID: in
//! the metadata of deltas, and in the journals `settings`, `webhook` and `drawn`.

use std::path::Path;

use super::{DIRECTORY, MetadataReader, ttl_cache};
use runtime::error::Error;
use wal::{CommitTime, SessionSecret, Settings};

/// The settings in the journals of a data directory. Blocks.
pub(crate) fn read(data_dir: &Path) -> Result<Settings, Error> {
    let dir = data_dir.join(DIRECTORY);
    let mut settings = Settings::default();
    for name in ["settings", "webhook", "drawn"] {
        for number in ttl_cache::numbers(&dir, name)? {
            ttl_cache::recover(&ttl_cache::path(&dir, name, number), |index, metadata| {
                settings = apply(settings, index, CommitTime(0), metadata);
            })?;
        }
    }
    Ok(settings)
}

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
                (settings.foreign_keys, settings.foreign_keys_time) = (Some(value == ON), time)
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
