//! The settings that the torture test and the simulation draw from their seed, and the maintenance
//! that they run beside their clients.

use wallaby_wal::PageSize;

use crate::seed::Random;

/// The settings of one run.
#[derive(Clone, Copy, Debug)]
pub struct Variation {
    /// Only the simulation can choose this, because the server has no such flag.
    pub page_size: PageSize,
    /// The database's first statement.
    pub auto_vacuum: &'static str,
    /// The size of the WAL that starts a checkpoint.
    pub checkpoint_bytes: u64,
    /// The size of a log segment, as a multiple of the smallest one.
    pub segment_factor: u64,
}

impl Variation {
    /// The settings for `seed`. All are small enough for frequent checkpoints and purges.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let mut random = Random::new(seed).fork();
        let page_size = PageSize::new(random.pick(&[512, 1024, 4096, 4096, 16_384, 65_536]));
        Self {
            page_size: page_size.unwrap_or(PageSize::DEFAULT),
            auto_vacuum: random.pick(&[
                "PRAGMA auto_vacuum=NONE",
                "PRAGMA auto_vacuum=FULL",
                "PRAGMA auto_vacuum=INCREMENTAL",
            ]),
            checkpoint_bytes: random.pick(&[64 << 10, 128 << 10, 256 << 10, 1 << 20]),
            segment_factor: random.pick(&[1, 1, 2, 3]),
        }
    }
}

/// Work that changes none of the rows that the checkers read.
#[derive(Clone, Copy, Debug)]
pub enum Maintenance {
    /// A write.
    Execute(&'static str),
    /// A script for `/db/load`.
    Load(&'static str),
}

impl Maintenance {
    /// Picks the next work.
    pub fn draw(random: &mut Random) -> Self {
        random.pick(&[
            Self::Execute("VACUUM"),
            Self::Execute("ANALYZE"),
            Self::Execute("PRAGMA optimize; PRAGMA incremental_vacuum"),
            Self::Execute("PRAGMA secure_delete=ON; DROP TABLE IF EXISTS loaded"),
            Self::Execute("PRAGMA secure_delete=OFF"),
            Self::Load(SCRIPT),
            Self::Load(SCRIPT),
        ])
    }
}

const SCRIPT: &str = "DROP TABLE IF EXISTS loaded; CREATE TABLE loaded(id INTEGER PRIMARY KEY, v);
    INSERT INTO loaded(v) VALUES(randomblob(70000)), (randomblob(70000));";
