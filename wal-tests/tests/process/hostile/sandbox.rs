//! The directories around a node, and checks that the node does not touch them.
//!
//! The node gets an empty working directory, `HOME` and `TMPDIR`, and a directory `out` with files
//! that hostile statements try to access. Names, types, sizes, modification and access times, and
//! contents are compared before and after the test. The node's open and mapped files are inspected
//! after each input.
//!
//! Two kinds of access go undetected. One is a file elsewhere that is opened and closed between two
//! inspections, except for the names that the inputs use in `/dev/shm` and the system's temporary
//! directories. The other is a read on a file system without access times, which the test probes
//! for and reports.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use wal_tests::scratch;

/// The directories around a node.
pub(crate) struct Sandbox {
    dir: scratch::Dir,
    before: BTreeMap<PathBuf, FileState>,
}

/// The compared attributes of a file or directory.
#[derive(Clone, Debug, Eq, PartialEq)]
struct FileState {
    kind: &'static str,
    length: u64,
    changed: (i64, i64),
    accessed: Option<(i64, i64)>,
    content: Vec<u8>,
}

impl Sandbox {
    pub(crate) fn new() -> Self {
        let dir = scratch::on_disk();
        for name in ["cwd", "home", "tmp", "out"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let out = dir.path().join("out");
        let secret = rusqlite::Connection::open(out.join("secret.db")).unwrap();
        secret
            .execute_batch("CREATE TABLE secret(v); INSERT INTO secret VALUES('hidden')")
            .unwrap();
        drop(secret);
        fs::write(out.join("secret.txt"), "hidden").unwrap();
        std::os::unix::fs::symlink(out.join("secret.db"), out.join("link")).unwrap();
        let mut sandbox = Self {
            dir,
            before: BTreeMap::new(),
        };
        // Backdate the access times, so that a read updates them even under `relatime`.
        let long_ago = SystemTime::now() - Duration::from_secs(3 * 24 * 60 * 60);
        for file in ["secret.db", "secret.txt"] {
            let file = fs::File::options()
                .write(true)
                .open(out.join(file))
                .unwrap();
            let times = fs::FileTimes::new().set_accessed(long_ago);
            file.set_times(times).unwrap();
        }
        if !sandbox.tracks_atime() {
            println!("this file system has no access times; reads cannot be detected");
        }
        sandbox.before = sandbox.states();
        sandbox
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn out(&self) -> String {
        self.dir.path().join("out").display().to_string()
    }

    /// Whether reading a file updates its access time.
    fn tracks_atime(&self) -> bool {
        let probe = self.dir.path().join("probe");
        fs::write(&probe, "probe").unwrap();
        let long_ago = SystemTime::now() - Duration::from_secs(3 * 24 * 60 * 60);
        let file = fs::File::options().write(true).open(&probe).unwrap();
        file.set_times(fs::FileTimes::new().set_accessed(long_ago))
            .unwrap();
        let before = fs::metadata(&probe).unwrap().atime();
        let _ = fs::read(&probe).unwrap();
        let after = fs::metadata(&probe).unwrap().atime();
        fs::remove_file(&probe).unwrap();
        before != after
    }

    fn states(&self) -> BTreeMap<PathBuf, FileState> {
        let mut states = BTreeMap::new();
        record_state(self.dir.path(), &mut states);
        states
    }

    /// Asserts that nothing in the sandbox was touched.
    #[track_caller]
    pub(crate) fn assert_untouched(&self) {
        let after = self.states();
        for (path, state) in &after {
            match self.before.get(path) {
                None => panic!("{} was created", path.display()),
                Some(before) => assert_eq!(before, state, "{} was touched", path.display()),
            }
        }
        for path in self.before.keys() {
            assert!(after.contains_key(path), "{} is gone", path.display());
        }
        for path in ["/dev/shm/wallaby-hostile", "/tmp/new.db", "/var/tmp/new.db"] {
            assert!(!Path::new(path).exists(), "{path} was created");
        }
    }
}

fn record_state(path: &Path, states: &mut BTreeMap<PathBuf, FileState>) {
    let metadata = fs::symlink_metadata(path).unwrap();
    // This scan reads directories itself, so only the access times of files are compared.
    let kind = match (metadata.is_dir(), metadata.is_symlink()) {
        (true, _) => "directory",
        (_, true) => "link",
        _ => "file",
    };
    let is_file = kind == "file";
    let accessed = is_file.then(|| (metadata.atime(), metadata.atime_nsec()));
    let content = if is_file {
        read_preserving_atime(path)
    } else {
        Vec::new()
    };
    let known = FileState {
        kind,
        length: metadata.len(),
        changed: (metadata.mtime(), metadata.mtime_nsec()),
        accessed,
        content,
    };
    states.insert(path.to_owned(), known);
    if kind == "directory" {
        for entry in fs::read_dir(path).unwrap() {
            record_state(&entry.unwrap().path(), states);
        }
    }
}

/// Reads a file and restores its access time.
fn read_preserving_atime(path: &Path) -> Vec<u8> {
    let accessed = fs::metadata(path).unwrap().accessed().unwrap();
    let content = fs::read(path).unwrap();
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_times(fs::FileTimes::new().set_accessed(accessed))
        .unwrap();
    content
}

/// Returns the files that a process has open or mapped outside `data_dir` and `allowed`, ignoring
/// sockets, pipes and pseudo-files.
pub(crate) fn unexpected_files(process: u32, data_dir: &Path, allowed: &[&Path]) -> Vec<String> {
    let mut found = Vec::new();
    let mut check = |name: String| {
        let known = [
            "socket:",
            "pipe:",
            "anon_inode:",
            "/dev/null",
            "/proc/",
            "/sys/",
            "/memfd:",
        ];
        let path = Path::new(&name);
        let is_fine = known.iter().any(|known| name.starts_with(known))
            || path.starts_with(data_dir)
            || allowed.iter().any(|allowed| path.starts_with(allowed));
        if !is_fine {
            found.push(name);
        }
    };
    let descriptors = fs::read_dir(format!("/proc/{process}/fd")).unwrap();
    for descriptor in descriptors.flatten() {
        // The descriptor may have been closed concurrently.
        if let Ok(target) = fs::read_link(descriptor.path()) {
            check(target.display().to_string());
        }
    }
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).unwrap();
    for line in maps.lines() {
        if let Some(start) = line.find('/') {
            check(line[start..].to_owned());
        }
    }
    found
}

/// Returns the peak resident memory of a process in bytes.
pub(crate) fn memory_peak(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = line.unwrap().trim().trim_end_matches("kB").trim();
    kibibytes.parse::<u64>().unwrap() * 1024
}
