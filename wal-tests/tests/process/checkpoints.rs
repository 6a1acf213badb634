//! Incremental checkpoints, which backfill the WAL in chunks. `WAL_SEED=n` replays a random test.

mod chunks;
mod corruption;
mod external_open;
mod kills;
mod wal_size;
mod writes;
