//! Computes the possible disk contents after a crash from a trace of file operations.
//!
//! The model follows POSIX rather than a specific file system. Data is durable after a sync of its
//! file, a directory entry is durable after a sync of its directory, and there is no other
//! ordering. As on Linux, a failed sync leaves the data visible but marks it clean, so no later
//! sync makes it durable.
//!
//! Not modelled: loss, reordering or corruption of synced data.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use crate::seed::Random;
use crate::trace::Event;

const SECTOR_BYTES: usize = 512;

/// Which unsynced data and directory changes a crash loses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Tear {
    /// Nothing is lost, as in a process crash.
    Nothing,
    /// Every unsynced change is lost.
    Everything,
    /// All changes after a random point are lost, and the write at that point may be partial.
    Suffix,
    /// Random sectors of the last write are lost.
    LastWrite,
    /// A random subset of the sectors, length changes and directory changes is lost.
    Sectors,
    /// The directory changes are lost, and the data survives.
    Names,
    /// The data is lost, and the directory changes survive.
    Bytes,
    /// The directory changes and file lengths survive, but newly appended data reads as zeros and
    /// overwrites are lost.
    Zeros,
}

impl Tear {
    /// All variants.
    pub const ALL: [Self; 8] = [
        Self::Nothing,
        Self::Everything,
        Self::Suffix,
        Self::LastWrite,
        Self::Sectors,
        Self::Names,
        Self::Bytes,
        Self::Zeros,
    ];
}

/// The contents of a directory tree.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DiskImage {
    /// Subdirectories, parents first.
    pub dirs: Vec<String>,
    /// The contents of each file, by relative path.
    pub files: BTreeMap<String, Vec<u8>>,
}

impl DiskImage {
    /// The tree below `prefix`, which is empty or ends with a slash.
    #[must_use]
    pub fn below(self, prefix: &str) -> Self {
        let strip = |path: String| path.strip_prefix(prefix).map(str::to_owned);
        let strip_file = |(path, bytes)| Some((strip(path)?, bytes));
        Self {
            dirs: self.dirs.into_iter().filter_map(strip).collect(),
            files: self.files.into_iter().filter_map(strip_file).collect(),
        }
    }

    /// Writes the tree to `directory`, which must not exist.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    pub fn write_to(&self, directory: &Path) -> io::Result<()> {
        std::fs::create_dir(directory)?;
        for dir in &self.dirs {
            std::fs::create_dir(directory.join(dir))?;
        }
        for (path, bytes) in &self.files {
            write_sparsely(&directory.join(path), bytes)?;
        }
        Ok(())
    }
}

/// Writes a sparse file, because most of a log segment is zeros.
fn write_sparsely(path: &Path, bytes: &[u8]) -> io::Result<()> {
    use std::os::unix::fs::FileExt as _;

    const RUN_BYTES: usize = 4096;
    const ZEROS: [u8; RUN_BYTES] = [0; RUN_BYTES];
    let file = std::fs::File::create_new(path)?;
    file.set_len(bytes.len() as u64)?;
    for (index, run) in bytes.chunks(RUN_BYTES).enumerate() {
        if *run != ZEROS[..run.len()] {
            file.write_all_at(run, (index * RUN_BYTES) as u64)?;
        }
    }
    Ok(())
}

#[derive(Clone)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Resize { length: usize },
}

/// A file, linked or not.
#[derive(Clone, Default)]
struct Inode {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// The unsynced changes, each with its logical time.
    changes: Vec<(u64, Change)>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Entry {
    Dir,
    File(usize),
}

#[derive(Clone)]
enum NameChange {
    Add {
        path: String,
        entry: Entry,
    },
    Rename {
        from: String,
        to: String,
        entry: Entry,
    },
    Remove {
        path: String,
    },
}

/// The state of the disk after a prefix of a trace.
#[derive(Clone, Default)]
pub struct TornDisk {
    inodes: Vec<Inode>,
    numbers: HashMap<u64, usize>,
    names: BTreeMap<String, Entry>,
    durable_names: BTreeMap<String, Entry>,
    name_changes: Vec<(u64, NameChange)>,
    /// The logical time: the number of events applied.
    time: u64,
}

impl TornDisk {
    /// Creates a disk whose durable contents are `image`.
    #[must_use]
    pub fn new(image: &DiskImage) -> Self {
        let mut disk = Self::default();
        for dir in &image.dirs {
            disk.names.insert(dir.clone(), Entry::Dir);
        }
        for (path, bytes) in &image.files {
            disk.inodes.push(Inode {
                live: bytes.clone(),
                durable: bytes.clone(),
                changes: Vec::new(),
            });
            let entry = Entry::File(disk.inodes.len() - 1);
            disk.names.insert(path.clone(), entry);
        }
        disk.durable_names = disk.names.clone();
        disk
    }

    /// Applies an event of the trace.
    ///
    /// # Panics
    ///
    /// If the trace is inconsistent.
    pub fn apply(&mut self, event: &Event) {
        self.time += 1;
        let time = self.time;
        match event {
            Event::Fault { .. } | Event::Reopening => {}
            Event::Known { path, inode } => match self.names.get(path) {
                Some(Entry::File(index)) => {
                    self.numbers.insert(*inode, *index);
                }
                other => panic!("opened {path}, but its entry is {other:?}"),
            },
            Event::Create { path, inode } => {
                self.inodes.push(Inode::default());
                let index = self.inodes.len() - 1;
                self.numbers.insert(*inode, index);
                self.change_names(NameChange::Add {
                    path: path.clone(),
                    entry: Entry::File(index),
                });
            }
            Event::MakeDir { path } => self.change_names(NameChange::Add {
                path: path.clone(),
                entry: Entry::Dir,
            }),
            Event::Rename { from, to } => {
                let entry = *self.names.get(from).expect("rename source not found");
                assert!(entry != Entry::Dir, "cannot rename directory {from}");
                self.change_names(NameChange::Rename {
                    from: from.clone(),
                    to: to.clone(),
                    entry,
                });
            }
            Event::Remove { path } => self.change_names(NameChange::Remove { path: path.clone() }),
            Event::Write {
                inode,
                offset,
                bytes,
            } => {
                let offset = to_usize(*offset);
                let bytes = bytes.clone();
                self.inode(*inode)
                    .change(time, Change::Write { offset, bytes });
            }
            Event::Resize { inode, length } => {
                let length = to_usize(*length);
                self.inode(*inode).change(time, Change::Resize { length });
            }
            Event::Sync { inode, failed } => {
                let inode = self.inode(*inode);
                for (_, change) in std::mem::take(&mut inode.changes) {
                    if !failed {
                        change.apply(&mut inode.durable);
                    }
                }
            }
            Event::SyncDir { path, failed } => self.sync_dir(path, *failed),
        }
    }

    fn inode(&mut self, number: u64) -> &mut Inode {
        let index = self.numbers.get(&number);
        let index = *index.unwrap_or_else(|| panic!("inode {number} was never opened"));
        &mut self.inodes[index]
    }

    fn change_names(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push((self.time, change));
    }

    fn sync_dir(&mut self, dir: &str, failed: bool) {
        let changes = std::mem::take(&mut self.name_changes);
        let (synced, others) = changes
            .into_iter()
            .partition(|(_, change)| parent(change.path()) == dir);
        self.name_changes = others;
        if !failed {
            for (_, change) in synced {
                change.apply(&mut self.durable_names);
            }
        }
    }

    /// The visible contents, including unsynced changes.
    #[must_use]
    pub fn live(&self) -> DiskImage {
        assemble(&self.names, |index| self.inodes[index].live.clone())
    }

    /// Returns whether there are no unsynced changes for a crash to lose.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        let mut named = self.names.values();
        self.name_changes.is_empty()
            && named.all(|entry| match entry {
                Entry::Dir => true,
                Entry::File(index) => self.inodes[*index].changes.is_empty(),
            })
    }

    /// Returns the contents after a crash at this point.
    #[must_use]
    pub fn crash(&self, tear: Tear, random: &mut Random) -> DiskImage {
        let changes = self.inodes.iter().flat_map(|inode| &inode.changes);
        let times = changes.map(|(time, _)| *time);
        let mut times: Vec<u64> = times
            .chain(self.name_changes.iter().map(|(time, _)| *time))
            .collect();
        times.sort_unstable();
        let last = times.last().copied().unwrap_or(0);
        let cut = match tear {
            Tear::Suffix if !times.is_empty() => times[random.below(times.len())],
            _ => last,
        };
        let mut sampler = Sampler {
            percent: 10 + random.number_below(81),
            random,
        };
        let names = self.names_after(tear, cut, &mut sampler);
        assemble(&names, |index| {
            let inode = &self.inodes[index];
            inode.after(tear, cut, last, &mut sampler)
        })
    }

    fn names_after(
        &self,
        tear: Tear,
        cut: u64,
        sampler: &mut Sampler<'_>,
    ) -> BTreeMap<String, Entry> {
        if matches!(
            tear,
            Tear::Nothing | Tear::LastWrite | Tear::Bytes | Tear::Zeros
        ) {
            return self.names.clone();
        }
        let mut names = self.durable_names.clone();
        for (time, change) in &self.name_changes {
            let kept = match tear {
                Tear::Suffix => *time <= cut,
                Tear::Sectors => sampler.keeps(),
                _ => false,
            };
            if kept {
                change.apply(&mut names);
            }
        }
        names
    }
}

/// Decides at random which changes survive.
struct Sampler<'a> {
    percent: u64,
    random: &'a mut Random,
}

impl Sampler<'_> {
    fn keeps(&mut self) -> bool {
        self.random.chance(self.percent)
    }
}

impl Inode {
    fn change(&mut self, time: u64, change: Change) {
        change.apply(&mut self.live);
        self.changes.push((time, change));
    }

    fn after(&self, tear: Tear, cut: u64, last: u64, sampler: &mut Sampler<'_>) -> Vec<u8> {
        match tear {
            Tear::Nothing | Tear::Names => return self.live.clone(),
            Tear::Everything | Tear::Bytes => return self.durable.clone(),
            Tear::Zeros => {
                let mut bytes = self.durable.clone();
                resize(&mut bytes, self.live.len());
                return bytes;
            }
            Tear::Suffix | Tear::LastWrite | Tear::Sectors => {}
        }
        let mut bytes = self.durable.clone();
        for (time, change) in &self.changes {
            match (tear, change) {
                (Tear::Suffix, _) if *time > cut => break,
                (Tear::Suffix, Change::Write { offset, bytes: new }) if *time == cut => {
                    let kept = sampler.random.below(new.len() / SECTOR_BYTES + 1) * SECTOR_BYTES;
                    write_at(&mut bytes, *offset, &new[..kept.min(new.len())]);
                }
                (Tear::LastWrite, _) if *time != last => change.apply(&mut bytes),
                (Tear::Suffix, _) | (_, Change::Resize { .. }) => {
                    if tear == Tear::Suffix || sampler.keeps() {
                        change.apply(&mut bytes);
                    }
                }
                (_, Change::Write { offset, bytes: new }) => {
                    write_sectors(&mut bytes, *offset, new, sampler);
                }
            }
        }
        bytes
    }
}

/// Applies a random subset of the sectors of a write.
fn write_sectors(bytes: &mut Vec<u8>, offset: usize, new: &[u8], sampler: &mut Sampler<'_>) {
    let mut at = 0;
    while at < new.len() {
        let absolute = offset + at;
        let end = (at + SECTOR_BYTES - absolute % SECTOR_BYTES).min(new.len());
        if sampler.keeps() {
            write_at(bytes, absolute, &new[at..end]);
        }
        at = end;
    }
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes: new } => write_at(bytes, *offset, new),
            Self::Resize { length } => resize(bytes, *length),
        }
    }
}

/// Like `Vec::resize` with zeros, which is slow in debug builds because it goes byte by byte.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    let more = length.saturating_sub(bytes.len());
    bytes.extend_from_slice(&vec![0; more]);
    bytes.truncate(length);
}

fn write_at(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
    if new.is_empty() {
        return;
    }
    let end = offset + new.len();
    if bytes.len() < end {
        resize(bytes, end);
    }
    bytes[offset..end].copy_from_slice(new);
}

impl NameChange {
    fn path(&self) -> &str {
        match self {
            Self::Add { path, .. } | Self::Remove { path } => path,
            Self::Rename { to, .. } => to,
        }
    }

    fn apply(&self, names: &mut BTreeMap<String, Entry>) {
        match self {
            Self::Add { path, entry } => {
                names.insert(path.clone(), *entry);
            }
            Self::Rename { from, to, entry } => {
                names.remove(from);
                names.insert(to.clone(), *entry);
            }
            Self::Remove { path } => {
                names.remove(path);
            }
        }
    }
}

fn assemble(names: &BTreeMap<String, Entry>, mut bytes: impl FnMut(usize) -> Vec<u8>) -> DiskImage {
    let mut image = DiskImage::default();
    // Paths are sorted, so a directory precedes its contents.
    for (path, entry) in names {
        let parent = parent(path);
        // A file is unreachable if its directory was lost.
        if !parent.is_empty() && names.get(parent) != Some(&Entry::Dir) {
            continue;
        }
        match entry {
            Entry::Dir => image.dirs.push(path.clone()),
            Entry::File(index) => {
                image.files.insert(path.clone(), bytes(*index));
            }
        }
    }
    image
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("the offset exceeds usize")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(events: &[Event]) -> TornDisk {
        let mut disk = TornDisk::default();
        for event in events {
            disk.apply(event);
        }
        disk
    }

    fn text(text: &str) -> String {
        text.to_owned()
    }

    fn create(path: &str, inode: u64) -> Event {
        let path = text(path);
        Event::Create { path, inode }
    }

    fn write(inode: u64, offset: u64, byte: u8, count: usize) -> Event {
        let bytes = vec![byte; count];
        Event::Write {
            inode,
            offset,
            bytes,
        }
    }

    fn sync(inode: u64, failed: bool) -> Event {
        Event::Sync { inode, failed }
    }

    fn sync_dir(path: &str) -> Event {
        Event::SyncDir {
            path: text(path),
            failed: false,
        }
    }

    fn after(disk: &TornDisk, tear: Tear) -> DiskImage {
        disk.crash(tear, &mut Random::new(1))
    }

    #[test]
    fn durability_requires_file_and_directory_sync() {
        let mut events = vec![create("a", 1), write(1, 0, 7, 600)];
        let nothing = DiskImage::default();
        assert_eq!(after(&disk(&events), Tear::Everything), nothing);
        events.push(sync(1, false));
        assert_eq!(after(&disk(&events), Tear::Everything), nothing);
        assert!(!disk(&events).is_clean());
        events.push(sync_dir(""));
        let synced = disk(&events);
        assert!(synced.is_clean());
        for tear in Tear::ALL {
            assert_eq!(after(&synced, tear), synced.live(), "{tear:?}");
        }
        events.push(write(1, 512, 9, 512));
        let torn = disk(&events);
        assert_eq!(after(&torn, Tear::Everything).files["a"], [7; 600]);
        assert_eq!(after(&torn, Tear::Bytes).files["a"], [7; 600]);
        assert_eq!(after(&torn, Tear::Nothing).files["a"][512], 9);
        let zeros = &after(&torn, Tear::Zeros).files["a"];
        assert_eq!((zeros.len(), zeros[599], zeros[600]), (1024, 7, 0));
    }

    #[test]
    fn later_sync_does_not_recover_failed_sync() {
        let events = [
            create("a", 1),
            sync_dir(""),
            write(1, 0, 7, 512),
            sync(1, true),
            sync(1, false),
        ];
        let lost = disk(&events);
        assert!(after(&lost, Tear::Everything).files["a"].is_empty());
        assert_eq!(lost.live().files["a"], [7; 512]);
    }

    #[test]
    fn file_is_lost_with_its_unsynced_directory() {
        let make = Event::MakeDir { path: text("log") };
        let events = [make, create("log/1", 1), sync(1, false), sync_dir("log")];
        let image = after(&disk(&events), Tear::Everything);
        assert_eq!(image, DiskImage::default());
        let image = after(&disk(&[&events[..], &[sync_dir("")]].concat()), Tear::Bytes);
        assert_eq!(image.dirs, ["log"]);
        assert!(image.files.contains_key("log/1"));
    }

    #[test]
    fn torn_writes_cover_all_sector_combinations() {
        let events = [
            create("a", 1),
            sync_dir(""),
            write(1, 0, 1, 2048),
            sync(1, false),
            write(1, 0, 2, 2048),
        ];
        let disk = disk(&events);
        for tear in [Tear::Sectors, Tear::LastWrite, Tear::Suffix] {
            let mut seen = std::collections::BTreeSet::new();
            for seed in 0..300 {
                let image = disk.crash(tear, &mut Random::new(seed));
                let bytes = &image.files["a"];
                assert_eq!(bytes.len(), 2048);
                let sectors = bytes.chunks(512).map(|sector| {
                    assert!(sector.iter().all(|byte| *byte == sector[0]));
                    sector[0]
                });
                seen.insert(sectors.collect::<Vec<_>>());
            }
            // Four sectors have 5 prefixes and 16 subsets.
            let ways = if tear == Tear::Suffix { 5 } else { 16 };
            assert_eq!(seen.len(), ways, "{tear:?}");
        }
    }
}
