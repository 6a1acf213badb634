//! The resources that a process uses, as Linux reports them.

use std::fs;

/// A snapshot of a process's resource use.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Resident memory.
    pub resident_bytes: u64,
    /// The highest resident memory so far.
    pub peak_bytes: u64,
    /// Resident memory without mapped files, such as the executable.
    pub anonymous_bytes: u64,
    /// Open file descriptors.
    pub descriptors: u64,
    /// Threads.
    pub threads: u64,
}

impl Usage {
    /// Measures a process.
    ///
    /// # Panics
    ///
    /// If the process has exited.
    #[must_use]
    pub fn of(process_id: u32) -> Self {
        let dir = format!("/proc/{process_id}");
        let status = fs::read_to_string(format!("{dir}/status")).expect("the process is running");
        let number = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
            number.unwrap_or_else(|| panic!("process {process_id} does not report {name}"))
        };
        let descriptors = fs::read_dir(format!("{dir}/fd")).expect("the process is running");
        Self {
            resident_bytes: number("VmRSS:") << 10,
            peak_bytes: number("VmHWM:") << 10,
            anonymous_bytes: number("RssAnon:") << 10,
            descriptors: descriptors.count() as u64,
            threads: number("Threads:"),
        }
    }
}
