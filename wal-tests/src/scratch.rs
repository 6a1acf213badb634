//! Directories that go with their test, also if it is killed.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use check::scratch::Scratch;
use tempfile::TempDir;

/// A new directory on the disk: for real processes, which are to meet what users have.
///
/// # Panics
///
/// When it cannot be made.
#[must_use]
pub fn on_disk() -> TempDir {
    below(&OWN.disk)
}

/// A new directory in memory: where time or the loss of unsynced bytes is simulated, a real sync
/// proves nothing and is only waited for.
///
/// # Panics
///
/// When it cannot be made.
#[must_use]
pub fn in_memory() -> TempDir {
    below(&OWN.memory)
}

/// Leaves a directory to whoever wants to see why a test failed.
#[must_use]
pub fn keep(dir: TempDir) -> PathBuf {
    check::scratch::keep(dir.path());
    dir.keep()
}

fn below(root: &Path) -> TempDir {
    // The sweeper overlooks names that begin with a dot.
    TempDir::with_prefix_in("test-", root).expect("there is room for a directory")
}

static OWN: LazyLock<Scratch> = LazyLock::new(|| {
    let own = Scratch::given().map_or_else(Scratch::open, Ok);
    own.expect("there is a place for temporary files")
});
