//! Reconstructs the page versions after each log entry.
//!
//! An entry can store a page as a patch against its previous version, so the entries are replayed
//! in order, starting from the state of the checkpoint record.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use wallaby_pages::PageHashes;
use wallaby_wal::{Delta, DeltaError, PageCount, PageHash, PageNumber, PageSize};

use super::directory::{Base, Directory, Installing};
use super::error::InspectError;
use super::image::Image;
use super::log::Log;
use crate::pages::Pages as _;

/// For each page, the index of every entry that wrote it and the resulting hash, in log order.
pub(super) type Written = BTreeMap<PageNumber, Vec<(u64, PageHash)>>;

/// Calls `each` with the entry index, page number and page image for every page of every accepted
/// entry up to `upto`, in order. The image is `None` if the entry stores a patch and neither the
/// log nor the database file has a valid copy of the previous version.
pub(super) fn walk(
    directory: &Directory,
    upto: u64,
    mut each: impl FnMut(u64, PageNumber, Option<&[u8]>) -> Result<(), InspectError>,
) -> Result<(), InspectError> {
    let Some(log) = &directory.log else {
        return Ok(());
    };
    let base = directory.base(upto);
    let mut versions: Option<Versions<'_>> = None;
    let changes = log.changes.iter();
    for change in changes.take_while(|change| change.index() <= upto) {
        for index in &change.entries {
            let Some(entry) = log.entries.get(index) else {
                continue;
            };
            let failed = |error| InspectError::InvalidDelta(entry.position, error);
            let delta = Delta::decode(log.payload(entry)?).map_err(failed)?;
            let size = delta.header().page_size;
            let versions = match &mut versions {
                Some(versions) => versions,
                None => versions.insert(Versions::new(size)?),
            };
            if let Some(base) = base.filter(|base| base.applied.index < *index) {
                versions.begin_at(directory, base);
            }
            let mut unknown: BTreeSet<PageNumber> = delta.page_numbers().collect();
            let old = |page, image: &mut [u8]| versions.read(page, image);
            let known = delta.pages(old).filter_map(Result::ok);
            let known = known.map(|(page, image)| (page, image.into_owned()));
            let known: Vec<_> = known.collect();
            for (page, image) in known {
                versions.put(page, &image)?;
                unknown.remove(&page);
                each(*index, page, Some(&image))?;
            }
            for page in unknown {
                versions.forget(page);
                each(*index, page, None)?;
            }
        }
        if let Some(versions) = &mut versions {
            versions.truncate(change.page_count);
        }
    }
    Ok(())
}

/// Page images by page number.
pub(super) type Images = BTreeMap<PageNumber, Vec<u8>>;

/// Returns the page images that an entry produced, as far as they can be reconstructed.
pub(super) fn images_of(directory: &Directory, index: u64) -> Result<Images, InspectError> {
    let mut images = Images::new();
    walk(directory, index, |entry, page, image| {
        if let Some(image) = image.filter(|_| entry == index) {
            images.insert(page, image.to_vec());
        }
        Ok(())
    })?;
    Ok(images)
}

/// Returns the hashes of all reconstructible versions of the pages selected by `wanted`.
pub(super) fn written(
    directory: &Directory,
    wanted: impl Fn(PageNumber) -> bool,
) -> Result<Written, InspectError> {
    let mut found = Written::new();
    let is_named = |log: &Log| {
        let deltas = log.entries.values().filter_map(|entry| entry.delta());
        deltas
            .flat_map(|delta| &delta.pages)
            .any(|page| wanted(*page))
    };
    if directory.log.as_ref().is_some_and(is_named) {
        walk(directory, u64::MAX, |index, page, image| {
            if let Some(image) = image.filter(|_| wanted(page)) {
                let hash = PageHash::of(page, image);
                found.entry(page).or_default().push((index, hash));
            }
            Ok(())
        })?;
    }
    Ok(found)
}

/// A page version that cannot be reconstructed.
struct Unknown;

impl From<DeltaError> for Unknown {
    fn from(_: DeltaError) -> Self {
        Self
    }
}

/// The current version of each page during a replay, stored in a temporary file.
struct Versions<'a> {
    size: PageSize,
    file: File,
    slots: BTreeMap<PageNumber, u64>,
    /// Number of page slots allocated in the file.
    slot_count: u64,
    /// Pages changed by a patch that could not be applied.
    unknown: BTreeSet<PageNumber>,
    /// The database size in pages; `None` before the first entry.
    count: Option<PageCount>,
    base: Option<State<'a>>,
}

impl<'a> Versions<'a> {
    fn new(size: PageSize) -> Result<Self, InspectError> {
        Ok(Self {
            size,
            file: tempfile::tempfile().map_err(InspectError::TempFile)?,
            slots: BTreeMap::new(),
            slot_count: 0,
            unknown: BTreeSet::new(),
            count: None,
            base: None,
        })
    }

    /// From now on, pages that no entry has written are read from the base state.
    fn begin_at(&mut self, directory: &'a Directory, base: Base) {
        if self.base.is_none() {
            self.base = Some(State::of(directory, base));
            self.unknown.clear();
            self.count = Some(base.page_count);
        }
    }

    fn read(&self, page: PageNumber, image: &mut [u8]) -> Result<(), Unknown> {
        if let Some(slot) = self.slots.get(&page) {
            let offset = slot * u64::from(self.size.bytes());
            return self.file.read_exact_at(image, offset).map_err(|_| Unknown);
        }
        if self.unknown.contains(&page) {
            return Err(Unknown);
        }
        if self.count.is_some_and(|count| !count.contains(page)) {
            return Ok(());
        }
        let state = self.base.as_ref().ok_or(Unknown)?;
        let bytes = state.verified_page(page).ok_or(Unknown)?;
        if bytes.len() != image.len() {
            return Err(Unknown);
        }
        image.copy_from_slice(&bytes);
        Ok(())
    }

    fn put(&mut self, page: PageNumber, image: &[u8]) -> Result<(), InspectError> {
        self.unknown.remove(&page);
        let slot = *self.slots.entry(page).or_insert_with(|| {
            self.slot_count += 1;
            self.slot_count - 1
        });
        let written = self
            .file
            .write_all_at(image, slot * u64::from(self.size.bytes()));
        written.map_err(InspectError::TempFile)
    }

    fn forget(&mut self, page: PageNumber) {
        self.slots.remove(&page);
        self.unknown.insert(page);
    }

    /// Drops the pages beyond `count`. They count as new pages if the database grows again.
    fn truncate(&mut self, count: PageCount) {
        self.count = Some(count);
        self.unknown.retain(|page| count.contains(*page));
        self.slots.retain(|page, _| count.contains(*page));
    }
}

/// The state of the checkpoint record, or of the snapshot being installed over it.
pub(super) struct State<'a> {
    image: Option<Image>,
    installing: Option<&'a Installing>,
    /// The page hashes, if their sum matches the hash of this state.
    table: Option<PageHashes>,
}

impl<'a> State<'a> {
    pub(super) fn of(directory: &'a Directory, base: Base) -> Self {
        let is_installed = |installing: &&Installing| installing.manifest.applied == base.applied;
        let installing = directory.installing().filter(is_installed);
        let table = directory.hashes().and_then(Result::ok).map(|mut table| {
            table.resize(base.page_count);
            table.recompute_sum();
            table
        });
        Self {
            image: directory.main_image().ok(),
            installing,
            table: table.filter(|table| table.sum() == base.hash),
        }
    }

    pub(super) fn page(&self, page: PageNumber) -> Option<Vec<u8>> {
        if let Some(bytes) = self.installing.and_then(|installing| installing.page(page)) {
            return Some(bytes);
        }
        self.image.as_ref()?.page(page).ok()
    }

    /// Reads a page from the main file, ignoring the WAL.
    pub(super) fn main_page(&self, page: PageNumber) -> Option<Vec<u8>> {
        self.image.as_ref()?.main_page(page).ok()
    }

    /// Reads a page, unless the page hash table shows that it does not belong to this state.
    fn verified_page(&self, page: PageNumber) -> Option<Vec<u8>> {
        let bytes = self.page(page)?;
        let is_other = self
            .table
            .as_ref()
            .is_some_and(|table| table.get(page) != Some(PageHash::of(page, &bytes)));
        (!is_other).then_some(bytes)
    }
}
