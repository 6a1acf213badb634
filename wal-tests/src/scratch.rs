//! Scratch directories that are removed when the test ends, even if it is killed.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use check::scratch::Scratch;
use tempfile::TempDir;

/// Creates a directory on disk. Real processes use it, so that they run on a real file system.
///
/// # Panics
///
/// If the directory cannot be created.
#[must_use]
pub fn on_disk() -> Dir {
    below(&OWN.disk)
}

/// Creates a directory in memory. Use it when time or power loss is simulated, where a real sync
/// only adds latency.
///
/// # Panics
///
/// If the directory cannot be created.
#[must_use]
pub fn in_memory() -> Dir {
    below(&OWN.memory)
}

/// Has the sweeper kill a command and its descendants if they outlive the test.
pub fn adopt(command: &mut Command) {
    OWN.give(command);
}

/// A directory that is removed on drop, unless the test is failing or `WAL_KEEP` is set.
#[derive(Debug)]
pub struct Dir(TempDir);

impl Dir {
    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Keeps the directory for debugging and prints its path.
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
    // The cleanup process skips names that start with a dot, as the default prefix does.
    Dir(TempDir::with_prefix_in("test-", root).expect("failed to create a scratch directory"))
}

static OWN: LazyLock<Scratch> = LazyLock::new(|| {
    let own = Scratch::given().map_or_else(Scratch::open, Ok);
    own.expect("failed to open the scratch space")
});
