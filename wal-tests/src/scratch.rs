//! Directories that go with their test, also if it is killed.

use std::path::Path;
use std::sync::LazyLock;

use check::scratch::Scratch;
use tempfile::TempDir;

/// A new directory on the disk: for real processes, which are to meet what users have.
///
/// # Panics
///
/// When it cannot be made.
#[must_use]
pub fn on_disk() -> Dir {
    below(&OWN.disk)
}

/// A new directory in memory: where time or the loss of unsynced bytes is simulated, a real sync
/// proves nothing and is only waited for.
///
/// # Panics
///
/// When it cannot be made.
#[must_use]
pub fn in_memory() -> Dir {
    below(&OWN.memory)
}

/// Goes when it is dropped, unless its test is failing or `WAL_KEEP` is set.
#[derive(Debug)]
pub struct Dir(TempDir);

impl Dir {
    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Leaves it to whoever wants to see what went wrong, and says where.
    pub fn keep(&mut self) {
        self.0.disable_cleanup(true);
        check::scratch::keep(self.path());
        println!("files are kept in {}", self.path().display());
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let is_wanted = std::thread::panicking() || std::env::var_os("WAL_KEEP").is_some();
        if is_wanted
            && self
                .path()
                .read_dir()
                .is_ok_and(|mut it| it.next().is_some())
        {
            self.keep();
        }
    }
}

fn below(root: &Path) -> Dir {
    // The sweeper overlooks names that begin with a dot.
    Dir(TempDir::with_prefix_in("test-", root).expect("there is room for a directory"))
}

static OWN: LazyLock<Scratch> = LazyLock::new(|| {
    let own = Scratch::given().map_or_else(Scratch::open, Ok);
    own.expect("there is a place for temporary files")
});
