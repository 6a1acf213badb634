//! The memory that the process uses, and the memory and threads that are available to it.

use std::fs;
use std::path::Path;

pub(crate) fn resident_bytes() -> Option<u64> {
    // The second field is the resident set size in pages; see proc(5).
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

pub(crate) fn memory_limit_bytes() -> Option<u64> {
    let machine = read("/proc/meminfo".as_ref()).and_then(|text| total(&text))?;
    lowest_limit(&VERSIONS).into_iter().chain([machine]).min()
}

pub(crate) fn threads_max() -> Option<u64> {
    // A thread maps two stacks, each with a guard page.
    let mappings = read("/proc/sys/vm/max_map_count".as_ref());
    let by_mappings = mappings.and_then(|text| Some(text.trim().parse::<u64>().ok()? / 4));
    let by_user = rustix::process::getrlimit(rustix::process::Resource::Nproc).current;
    let by_cgroup = lowest_limit(&[("", "pids.max"), ("pids", "pids.max")]);
    [by_mappings, by_user, by_cgroup]
        .into_iter()
        .flatten()
        .min()
}

fn read(file: &Path) -> Option<String> {
    fs::read_to_string(file).ok()
}

/// The lowest number in these files of these cgroup controllers.
fn lowest_limit(files: &[(&str, &str)]) -> Option<u64> {
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits = files.iter().filter_map(|(controller, file)| {
        cgroup_limit(&groups, controller, |group| {
            let limit = Path::new(CGROUP_ROOT)
                .join(controller)
                .join(group)
                .join(file);
            // An unlimited cgroup reports `max` (v2) or a huge number (v1).
            read(&limit)?.trim().parse().ok()
        })
    });
    limits.min()
}

/// Parses `MemTotal` from `/proc/meminfo` and returns it in bytes.
fn total(text: &str) -> Option<u64> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// The lowest limit of the process's cgroup and its ancestors. `text` is the content of
/// `/proc/self/cgroup`.
///
/// A service runs in a cgroup below the root, whereas a container often sees its own as the root.
fn cgroup_limit(text: &str, controller: &str, limit: impl Fn(&Path) -> Option<u64>) -> Option<u64> {
    let mark = format!(":{controller}:/");
    let own = text
        .lines()
        .find_map(|line| Some(line.split_once(&mark)?.1));
    let own = Path::new(own.unwrap_or_default());
    own.ancestors().filter_map(limit).min()
}

/// The mount point of the cgroup file system.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The controller name and limit file for cgroup v2 and v1.
const VERSIONS: [(&str, &str); 2] = [("", "memory.max"), ("memory", "memory.limit_in_bytes")];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mem_total() {
        let text = "MemTotal:       24689764 kB\nMemFree:         4512 kB\n";
        assert_eq!(total(text), Some(24_689_764 * 1024));
        assert_eq!(total("MemTotal: many kB"), None);
        assert_eq!(total(""), None);
    }

    #[test]
    fn lowest_ancestor_limit_applies() {
        let limit = |group: &Path| match group.to_str() {
            Some("system.slice/wallaby.service") => Some(512),
            Some("system.slice") => Some(256),
            _ => None,
        };
        let service = "1:name=systemd:/\n0::/system.slice/wallaby.service\n";
        assert_eq!(cgroup_limit(service, "", limit), Some(256));
        let older = "4:memory:/system.slice/wallaby.service\n0::/\n";
        assert_eq!(cgroup_limit(older, "memory", limit), Some(256));
        let root_only = |group: &Path| (group == Path::new("")).then_some(128);
        for text in ["0::/\n", "0::/docker/5f\n", "4:memory:/docker/5f\n", ""] {
            assert_eq!(cgroup_limit(text, "", root_only), Some(128), "{text:?}");
        }
        assert_eq!(cgroup_limit(service, "", |_| None), None);
    }
}
