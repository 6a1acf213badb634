//! Tests the data directory of a running node.
//!
//! Open files keep working after they are deleted or unmounted, and when the process can open no
//! others. An idle node would notice such a fault only at its next checkpoint or restart.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::fs::Access;

use crate::data_dir::identity;
use crate::data_dir::is_used;
use crate::data_dir::scratch::Scratch;
use wallaby_pages::{DiskTarget, StartLock, disk_call};
use wallaby_runtime::error::Error;

/// Remembers which files the directory has had.
pub struct DirectoryProbe {
    dir: PathBuf,
    files: [(&'static str, bool); 3],
}

impl DirectoryProbe {
    /// A probe that has not looked at `dir` yet.
    pub fn new(dir: PathBuf) -> Self {
        let files = [identity::FILE, StartLock::FILE_NAME, LOG].map(|name| (name, false));
        Self { dir, files }
    }

    /// Checks that the files still exist, and that the node could create another. If the log is on
    /// another disk, also syncs a write, and returns how long that took. Blocks.
    pub fn run(&mut self) -> Result<Duration, Error> {
        disk_call(DiskTarget::Directory, || {
            for (name, has_existed) in &mut self.files {
                let path = self.dir.join(name);
                if is_used(&path)? {
                    *has_existed = true;
                } else if *has_existed {
                    let context = format!("find {}", path.display());
                    return Err(Error::io(context)(rustix::io::Errno::NOENT.into()));
                }
            }
            // An idle node reads nothing else, so reads that hang would show only at a failover.
            let path = self.dir.join(identity::FILE);
            if let Ok(file) = File::open(&path) {
                wallaby_platform::evict_from_page_cache(&file);
                file.read_at(&mut [0], 0)
                    .map_err(Error::io(format!("read {}", path.display())))?;
            }
            match self.write() {
                // The check `disk_space` has the remedy for that.
                Err(error) if error.kind() == ErrorKind::StorageFull => Ok(Duration::ZERO),
                written => written.map_err(Error::io(format!("write to {}", self.dir.display()))),
            }
        })
    }

    fn write(&self) -> io::Result<Duration> {
        rustix::fs::access(&self.dir, Access::WRITE_OK)?;
        let disk = self.dir.metadata()?.dev();
        if !self
            .dir
            .join(LOG)
            .metadata()
            .is_ok_and(|log| log.dev() != disk)
        {
            return Ok(Duration::ZERO);
        }
        let scratch = Scratch::name(&self.dir).map_err(io::Error::other)?;
        let mut file = scratch.create()?;
        file.write_all(&[0])?;
        let started = Instant::now();
        file.sync_data().map(|()| started.elapsed())
    }
}

const LOG: &str = "log";
