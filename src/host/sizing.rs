//! The sizes of a named database, of which a node has hundreds open and thousands asleep.

use runtime::config::DatabaseConfig;
use runtime::memory::MemoryLimit;

/// Scales the configuration of the default database down. Smaller values of flags remain.
pub(crate) fn size_for_named(config: &mut DatabaseConfig) {
    config.is_named = true;
    config.entry_bytes_max = config.entry_bytes_max.min(512 << 10);
    config.spool_bytes_max = config.spool_bytes_max.min(512 << 10);
    config.checkpoint_wal_bytes = config.checkpoint_wal_bytes.min(8 << 20);
    // A follower that misses more gets only the pages that differ.
    config.log_tail_bytes = config.log_tail_bytes.min(2 << 20);
    config.transactions.readers_max = config.transactions.readers_max.div_ceil(4);
}

/// The default for the number of named databases that a node keeps open.
pub(crate) fn open_max(memory: MemoryLimit) -> usize {
    memory.open_databases()
}
