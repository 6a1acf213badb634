//! A group of processes that gets no more memory and processor time than it is granted: Linux's
//! control groups, in either version.

use std::fs;
use std::path::{Path, PathBuf};

/// The group, gone with this value; its processes must have ended by then. In the first version it
/// has a directory for memory and another one for processors.
pub struct ControlGroup(Vec<PathBuf>);

impl ControlGroup {
    /// A group with so much memory, without swap, and the time of one processor.
    ///
    /// # Errors
    ///
    /// Why this machine does not let this process have it.
    pub fn create(memory_bytes: u64) -> Result<Self, String> {
        let (root, bytes) = (Path::new(ROOT), memory_bytes.to_string());
        let mut group = Self(Vec::new());
        if root.join("cgroup.controllers").exists() {
            // As systemd has it anyway.
            write(root, "cgroup.subtree_control", "+cpu +memory")?;
            let both = group.add_below(root)?;
            write(&both, "memory.max", &bytes)?;
            // Missing where the kernel knows no swap.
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
        let directory = parent.join(format!("wallaby-test-{}", std::process::id()));
        // A test with the same id may have been killed.
        drop(fs::remove_dir(&directory));
        fs::create_dir(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        self.0.push(directory.clone());
        Ok(directory)
    }

    /// Where a process writes its id to be in the group.
    pub fn entrances(&self) -> impl Iterator<Item = PathBuf> {
        self.0.iter().map(|it| it.join("cgroup.procs"))
    }

    /// How often the kernel has ended a process for want of memory.
    ///
    /// # Panics
    ///
    /// When the kernel does not tell.
    #[must_use]
    pub fn kills(&self) -> u64 {
        let read = |file| fs::read_to_string(self.0[0].join(file));
        let events = read("memory.events").or_else(|_| read("memory.oom_control"));
        let events = events.expect("the group is there");
        let line = events
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill "));
        line.and_then(|number| number.parse().ok())
            .expect("the kernel counts them")
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        for directory in &self.0 {
            // One that still has processes stays.
            drop(fs::remove_dir(directory));
        }
    }
}

/// The group of this process in the first version: below it, its limits hold as well.
fn own(controller: &str) -> Result<PathBuf, String> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut groups = groups.lines().filter_map(|line| line.split_once(":/"));
    let found = groups.find(|(names, _)| names.split([':', ',']).any(|it| it == controller));
    let (_, group) =
        found.ok_or_else(|| format!("there are no control groups for {controller}"))?;
    Ok(Path::new(ROOT).join(controller).join(group))
}

fn write(directory: &Path, file: &str, text: &str) -> Result<(), String> {
    let path = directory.join(file);
    fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))
}

const ROOT: &str = "/sys/fs/cgroup";
