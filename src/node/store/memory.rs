//! How much memory there is.

use std::fs;
use std::path::Path;

/// Bytes of memory that this process can hope for: the machine's, or what its control group is
/// granted if that is less. `None` if the system does not tell.
pub(crate) fn bytes() -> Option<u64> {
    let read = |file: &Path| fs::read_to_string(file).ok();
    let machine = read("/proc/meminfo".as_ref()).and_then(|text| total(&text))?;
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits = VERSIONS.iter().filter_map(|(controller, file)| {
        granted(&groups, controller, |group| {
            let limit = Path::new(GROUPS).join(controller).join(group).join(file);
            // Without a limit it says `max`, or more than any machine has.
            read(&limit)?.trim().parse().ok()
        })
    });
    limits.chain([machine]).min()
}

/// `MemTotal` of `/proc/meminfo`.
fn total(text: &str) -> Option<u64> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// The least that the group in this text of `/proc/self/cgroup` is granted, or one that it is in. A
/// service is in a group below the root; a container often takes its own for the root.
fn granted(text: &str, controller: &str, limit: impl Fn(&Path) -> Option<u64>) -> Option<u64> {
    let mark = format!(":{controller}:/");
    let own = text
        .lines()
        .find_map(|line| Some(line.split_once(&mark)?.1));
    let own = Path::new(own.unwrap_or_default());
    own.ancestors().filter_map(limit).min()
}

/// Where systems show the control groups.
const GROUPS: &str = "/sys/fs/cgroup";
/// The controller and the file with the limit, in their second version and in their first.
const VERSIONS: [(&str, &str); 2] = [("", "memory.max"), ("memory", "memory.limit_in_bytes")];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_read_and_nonsense_is_not() {
        let text = "MemTotal:       24689764 kB\nMemFree:         4512 kB\n";
        assert_eq!(total(text), Some(24_689_764 * 1024));
        assert_eq!(total("MemTotal: many kB"), None);
        assert_eq!(total(""), None);
        assert!(bytes().is_some_and(|bytes| bytes > 1 << 20));
    }

    #[test]
    fn the_narrowest_group_counts() {
        let limit = |group: &Path| match group.to_str() {
            Some("system.slice/wallaby.service") => Some(512),
            Some("system.slice") => Some(256),
            _ => None,
        };
        let service = "1:name=systemd:/\n0::/system.slice/wallaby.service\n";
        assert_eq!(granted(service, "", limit), Some(256));
        let older = "4:memory:/system.slice/wallaby.service\n0::/\n";
        assert_eq!(granted(older, "memory", limit), Some(256));
        let root_only = |group: &Path| (group == Path::new("")).then_some(128);
        for text in ["0::/\n", "0::/docker/5f\n", "4:memory:/docker/5f\n", ""] {
            assert_eq!(granted(text, "", root_only), Some(128), "{text:?}");
        }
        assert_eq!(granted(service, "", |_| None), None);
    }
}
