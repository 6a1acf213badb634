//! Simulates power loss on a real file system: a dedicated ext4 on a loop device.
//!
//! The `EXT4_IOC_SHUTDOWN` ioctl (`XFS_IOC_GOINGDOWN` in XFS) shuts the file system down. From then
//! on nothing reaches the device and all calls fail. Unmounting discards the page cache, and the
//! next mount replays the journal as after a power failure. The kernel, the file system and fsync
//! are all real.
//!
//! The ioctl has no safe wrapper. `xfs_io -x -c shutdown` does the same, but it is rarely installed
//! and needs one process per disk, whereas several nodes must lose power simultaneously. The
//! location of the backing file does not affect the result, so it is kept in memory if possible.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::ioctl::{Setter, opcode};

use crate::scratch;

/// What is flushed before the power is cut.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Cut {
    /// Nothing: an ordinary power failure.
    JournalLost,
    /// The journal: the power fails just after a journal commit.
    JournalWritten,
    /// Everything: the power fails while the file system is idle.
    AllWritten,
}

impl Cut {
    const fn flags(self) -> u32 {
        match self {
            Self::AllWritten => 0,
            Self::JournalWritten => 1,
            Self::JournalLost => 2,
        }
    }
}

/// `_IOR('X', 125, __u32)`
const SHUTDOWN: rustix::ioctl::Opcode = opcode::read::<u32>(b'X', 125);

/// A mounted disk, which is unmounted and deleted on drop.
pub struct PowerDisk {
    mounted_on: PathBuf,
    device: String,
    image: PathBuf,
    // Holds the backing file.
    _dir: scratch::Dir,
}

impl PowerDisk {
    /// Creates an empty disk of `mib` MiB and mounts it on `directory`, which is created.
    ///
    /// # Errors
    ///
    /// Fails without root, loop devices or ext4.
    pub fn new(directory: &Path, mib: u64) -> Result<Self, String> {
        let describe = |error: io::Error| error.to_string();
        let dir = scratch::in_memory();
        let image = dir.path().join("disk");
        let made = File::create(&image).and_then(|file| file.set_len(mib << 20));
        made.map_err(describe)?;
        let name = image.display().to_string();
        run("mkfs.ext4", &["-q", "-F", "-E", "nodiscard", &name])?;
        let device = run("losetup", &["--find", "--show", &name])?;
        let disk = Self {
            mounted_on: directory.to_owned(),
            device: device.trim().to_owned(),
            image,
            _dir: dir,
        };
        std::fs::create_dir_all(directory).map_err(describe)?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        let directory = self.mounted_on.display().to_string();
        let flags = ["-t", "ext4", "-o", "noatime", &self.device, &directory];
        run("mount", &flags).map(drop)
    }

    /// Cuts the power.
    ///
    /// # Panics
    ///
    /// If the ioctl fails.
    pub fn cut(&self, cut: Cut) {
        let directory = File::open(&self.mounted_on).expect("failed to open the mount point");
        // SAFETY: the opcode is `EXT4_IOC_SHUTDOWN`, which reads one u32 from the pointer.
        let done = unsafe {
            let flags = Setter::<SHUTDOWN, u32>::new(cut.flags());
            rustix::ioctl::ioctl(&directory, flags)
        };
        done.expect("failed to shut down the file system");
    }

    /// Restores power by remounting the disk, which then holds only the durable data. No process
    /// may have a file open on it.
    ///
    /// # Panics
    ///
    /// If the disk cannot be remounted.
    pub fn power_up(&self) {
        let directory = self.mounted_on.display().to_string();
        let result = run("umount", &[&directory])
            .and_then(|_| self.wait_released())
            .and_then(|()| self.mount());
        result.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Waits until the file system is unmounted in all mount namespaces. A process with its own
    /// mount namespace (`ip -netns` creates one) holds a copy of every mount, and mounting the
    /// device during that time would return the file system that was shut down.
    fn wait_released(&self) -> Result<(), String> {
        let begin = Instant::now();
        loop {
            let mut exclusive = File::options();
            exclusive
                .read(true)
                .custom_flags(rustix::fs::OFlags::EXCL.bits().cast_signed());
            match exclusive.open(&self.device) {
                Ok(_) => return Ok(()),
                Err(error) if begin.elapsed() > RELEASE_TIMEOUT => {
                    return Err(format!("{} is in use: {error}", self.device));
                }
                Err(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }
}

/// Far longer than any such process runs in the tests.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

impl Drop for PowerDisk {
    fn drop(&mut self) {
        // Unmount lazily, because processes with open files may not have exited yet.
        let _ = Command::new("umount")
            .arg("-l")
            .arg(&self.mounted_on)
            .status();
        let _ = run("losetup", &["--detach", &self.device]);
        if std::thread::panicking() {
            // Move the backing file to disk, because the next test run clears in-memory scratch
            // space.
            let kept = scratch::on_disk();
            if std::fs::copy(&self.image, kept.path().join("disk")).is_ok() {
                let _ = std::fs::remove_file(&self.image);
            }
        }
    }
}

/// Runs a command and returns its stdout, or its stderr as the error.
fn run(command: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(command).args(arguments).output();
    let output = output.map_err(|error| format!("{command}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command}: {}", error.trim_end()))
}
