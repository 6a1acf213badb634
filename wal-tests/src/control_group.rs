//! Limits the memory and CPU time of test processes with Linux control groups (cgroup v1 or v2).

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::cluster::ProcessCluster;
use crate::process;

/// A cgroup that is removed on drop. Its processes must have exited by then. With cgroup v1, the
/// memory and CPU controllers have separate directories.
pub struct ControlGroup(Vec<PathBuf>);

impl ControlGroup {
    /// Creates a cgroup limited to `memory_bytes` of memory, no swap, and one CPU.
    ///
    /// # Errors
    ///
    /// Fails if cgroups are unavailable or this process may not create one.
    pub fn create(memory_bytes: u64) -> Result<Self, String> {
        let (root, bytes) = (Path::new(ROOT), memory_bytes.to_string());
        let mut group = Self(Vec::new());
        if root.join("cgroup.controllers").exists() {
            // systemd enables these controllers as well.
            write(root, "cgroup.subtree_control", "+cpu +memory")?;
            let both = group.add_below(root)?;
            write(&both, "memory.max", &bytes)?;
            // The file is missing if the kernel has no swap support.
            drop(write(&both, "memory.swap.max", "0"));
            write(&both, "cpu.max", "100000 100000")?;
        } else {
            let memory = group.add_below(&own("memory")?)?;
            write(&memory, "memory.limit_in_bytes", &bytes)?;
            write(&memory, "memory.swappiness", "0")?;
            let processors = group.add_below(&own("cpu")?)?;
            write(&processors, "cpu.cfs_quota_us", "100000")?;
        }
        Ok(group)
    }

    fn add_below(&mut self, parent: &Path) -> Result<PathBuf, String> {
        static CREATED: AtomicUsize = AtomicUsize::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let directory = parent.join(format!("wallaby-test-{}-{number}", std::process::id()));
        // A killed test with the same process ID may have left the directory behind.
        drop(fs::remove_dir(&directory));
        fs::create_dir(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        self.0.push(directory.clone());
        Ok(directory)
    }

    /// Makes the cluster start its next nodes in this cgroup, through a script beside `node`'s data.
    ///
    /// # Panics
    ///
    /// If the script cannot be written.
    pub fn confine(&self, cluster: &mut ProcessCluster, node: usize) {
        let script = cluster.data_dir(node).with_extension("start");
        let join = |it: &PathBuf| format!("echo $$ >{}/cgroup.procs && ", it.display());
        let steps: String = self.0.iter().map(join).collect();
        let text = format!(
            "#!/bin/sh\n{steps}exec {} \"$@\"\n",
            process::binary().display()
        );
        let written = fs::write(&script, text);
        written
            .and_then(|()| fs::set_permissions(&script, Permissions::from_mode(0o755)))
            .expect("failed to write the start script");
        cluster.use_binary(&script);
    }

    /// The number of processes killed by the OOM killer.
    ///
    /// # Panics
    ///
    /// If the kernel does not report the count.
    #[must_use]
    pub fn kills(&self) -> u64 {
        let read = |file| fs::read_to_string(self.0[0].join(file));
        let events = read("memory.events").or_else(|_| read("memory.oom_control"));
        let events = events.expect("failed to read the cgroup's memory events");
        let line = events
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill "));
        line.and_then(|number| number.parse().ok())
            .expect("missing oom_kill counter")
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        for directory in &self.0 {
            // Removal fails if the cgroup still has processes.
            drop(fs::remove_dir(directory));
        }
    }
}

/// The cgroup v1 directory of this process. A child cgroup inherits its limits.
fn own(controller: &str) -> Result<PathBuf, String> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut groups = groups.lines().filter_map(|line| line.split_once(":/"));
    let found = groups.find(|(names, _)| names.split([':', ',']).any(|it| it == controller));
    let (_, group) = found.ok_or_else(|| format!("no cgroup for controller {controller}"))?;
    Ok(Path::new(ROOT).join(controller).join(group))
}

fn write(directory: &Path, file: &str, text: &str) -> Result<(), String> {
    let path = directory.join(file);
    fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))
}

const ROOT: &str = "/sys/fs/cgroup";
