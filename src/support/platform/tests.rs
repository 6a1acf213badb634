//! The behaviour that every implementation must have.

use std::hint::black_box;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::thread;

use rustix::process::getpriority_process;

use super::*;

#[test]
fn preallocation_reserves_space_and_keeps_the_size() {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"header").unwrap();
    preallocate(&file, 0..1 << 20).unwrap();
    preallocate(&file, 1 << 20..2 << 20).unwrap();
    let metadata = file.metadata().unwrap();
    assert_eq!(metadata.len(), 6);
    // A file system without preallocation allocates only the header.
    let mebibytes = (metadata.blocks() * 512) >> 20;
    assert!(matches!(mebibytes, 0 | 2), "{mebibytes} MiB");
}

#[test]
fn lock_is_reported_only_while_held() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(lock_holder(file.path()), None);
    file.as_file().lock().unwrap();
    let holder = lock_holder(file.path()).unwrap();
    assert!(holder.0.is_none_or(|id| id == std::process::id()));
    file.as_file().unlock().unwrap();
    assert_eq!(lock_holder(file.path()), None);
}

#[test]
fn deprioritizing_a_thread_leaves_other_threads_alone() {
    let before = getpriority_process(None).unwrap();
    thread::spawn(deprioritize_thread).join().unwrap();
    assert_eq!(getpriority_process(None).unwrap(), before);
}

#[test]
fn raised_open_file_limit_is_in_effect() {
    let limit = u64::try_from(raise_open_file_limit()).ok();
    assert_eq!(getrlimit(Resource::Nofile).current, limit);
}

#[test]
fn resident_memory_counts_touched_pages() {
    let touched = black_box(vec![1_u8; 32 << 20]);
    let resident = resident_bytes().unwrap();
    assert!(resident > 32 << 20, "{resident}");
    assert!(resident < memory_limit_bytes().unwrap(), "{resident}");
    drop(touched);
}

#[test]
fn cpu_time_advances() {
    let before = cpu_time().unwrap();
    assert!((0..10_000_000).any(|_| cpu_time().unwrap() > before));
}

#[test]
#[cfg(target_os = "linux")]
fn evicted_file_is_read_from_the_device() {
    use std::os::unix::fs::FileExt as _;
    let counter = |name: &str| {
        let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        let value = counters.lines().find_map(|line| line.strip_prefix(name))?;
        value.parse::<u64>().ok()
    };
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&[1; 8192]).unwrap();
    file.sync_all().unwrap();
    let has_device = counter("write_bytes: ") > Some(0);
    let before = counter("read_bytes: ");
    evict_from_page_cache(&file);
    file.read_at(&mut [0], 0).unwrap();
    assert!(counter("read_bytes: ") > before || !has_device);
}
