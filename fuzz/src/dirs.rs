//! Per-thread scratch directories, in memory, for targets that need files.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};

use wal_tests::scratch;

thread_local! {
    static ROOT: OnceCell<scratch::Dir> = const { OnceCell::new() };
}

/// Returns this thread's directory `name`, creating it if necessary.
///
/// # Panics
/// If the directory cannot be created.
#[must_use]
pub fn directory(name: &str) -> PathBuf {
    ROOT.with(|root| {
        let path = root.get_or_init(scratch::in_memory).path().join(name);
        std::fs::create_dir_all(&path).expect("create a scratch directory");
        path
    })
}

/// Like [`directory`], but also removes the directory's contents.
///
/// # Panics
/// If the contents cannot be removed.
#[must_use]
pub fn empty_directory(name: &str) -> PathBuf {
    let path = directory(name);
    for entry in names(&path) {
        let entry = path.join(entry);
        let removed = if entry.is_dir() {
            std::fs::remove_dir_all(&entry)
        } else {
            std::fs::remove_file(&entry)
        };
        removed.expect("remove a scratch file");
    }
    path
}

/// Returns the sorted names of a directory's entries.
///
/// # Panics
/// If the directory cannot be read.
#[must_use]
pub fn names(path: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(path).expect("access a scratch directory");
    let mut names: Vec<String> = entries
        .map(|entry| {
            let name = entry.expect("access a scratch directory").file_name();
            name.to_string_lossy().into_owned()
        })
        .collect();
    names.sort();
    names
}
