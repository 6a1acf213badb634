//! The files of the Raft log, with every call recorded so that a hung one is noticed.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use wallaby_pages::{DiskCalls, DiskTarget, disk_sync};
use wallaby_raft_log::log::{File, Files};

/// A directory or a file of the log.
pub(crate) struct Watched<T: ?Sized> {
    calls: DiskCalls,
    watched: Arc<T>,
}

impl Watched<dyn Files> {
    /// Records the calls of any thread in the set of the calling thread.
    pub(crate) fn files(watched: Arc<dyn Files>) -> Arc<dyn Files> {
        let calls = DiskCalls::of_this_thread();
        Arc::new(Self { calls, watched })
    }

    fn file(&self, watched: Arc<dyn File>) -> Arc<dyn File> {
        let calls = self.calls.clone();
        Arc::new(Watched { calls, watched })
    }
}

impl<T: ?Sized> Watched<T> {
    fn call<R>(&self, call: impl FnOnce(&T) -> R) -> R {
        self.calls.call(DiskTarget::Log, || call(&self.watched))
    }
}

impl Files for Watched<dyn Files> {
    fn path(&self, name: &str) -> PathBuf {
        self.watched.path(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.call(Files::list)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.file(self.call(|files| files.create(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.file(self.call(|files| files.open(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.call(|files| files.rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.call(|files| files.remove(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.call(Files::sync_dir)
    }
}

impl File for Watched<dyn File> {
    fn length(&self) -> io::Result<u64> {
        self.call(File::length)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.call(|file| file.read_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.call(|file| file.write_at(bytes, offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        let sync = || disk_sync(DiskTarget::Log, 0, || self.watched.sync_data());
        self.calls.scope(sync)
    }
}
