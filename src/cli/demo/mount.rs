//! The demo's mount: a `wallaby mount` process that presents the default database as a file.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::DemoError;
use super::nodes::{self, Cluster};
use super::requests::RequestError;

/// A running mount. Dropping it stops the process, and unmounts.
pub(super) struct Mount {
    child: Child,
    point: PathBuf,
}

impl Mount {
    /// Mounts the database in `dir`. Only an attempt shows whether this user may mount, so a
    /// process that exits instead causes [`DemoError::MountUnavailable`].
    pub(super) fn start(cluster: &mut Cluster, dir: &Path) -> Result<Self, DemoError> {
        let log_file = dir.join("mount.log");
        let mut mount = Self::spawn(cluster, dir, &log_file).map_err(|source| DemoError::Io {
            what: "starting the mount".to_owned(),
            source,
        })?;
        let exit = cluster.wait("the mount", || match mount.child.try_wait() {
            Ok(Some(status)) => Ok(Some(status)),
            _ if mount.file().exists() => Ok(None),
            _ => Err(RequestError::NotMounted),
        })?;
        let Some(status) = exit else {
            return Ok(mount);
        };
        let log = fs::read_to_string(log_file).unwrap_or_default();
        let error = log.lines().find_map(|line| line.strip_prefix("wallaby: "));
        let reason = error.map_or_else(|| status.to_string(), str::to_owned);
        Err(DemoError::MountUnavailable(reason))
    }

    /// The database file.
    pub(super) fn file(&self) -> PathBuf {
        self.point.join("default.db")
    }

    fn spawn(cluster: &Cluster, dir: &Path, log_file: &Path) -> io::Result<Self> {
        let point = dir.join("mount");
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["mount", "--host", &cluster.addresses().join(","), "--cache"])
            .args([&dir.join("mount-cache"), &point])
            // These belong to another cluster.
            .env_remove(crate::cli::config_file::VARIABLE)
            .env_remove("WALLABY_DATABASE")
            .env_remove("WALLABY_TOKEN")
            .env_remove("WALLABY_USER")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(log_file)?)
            .process_group(0);
        // SIGKILL, which ends the nodes of a killed demo, would leave a stale mount point.
        wallaby_platform::terminate_with_parent(&mut command);
        let child = command.spawn()?;
        Ok(Self { child, point })
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        nodes::terminate(vec![&mut self.child]);
        // Only a process that was killed has not unmounted.
        if wallaby_platform::mounted_type(&self.point).is_some() {
            let _ = wallaby_platform::detach_mount(&self.point);
        }
    }
}
