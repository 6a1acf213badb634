//! Uploading and downloading snapshots and incremental page files.

use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use wallaby_wal::{CommitTime, PageCount, PageNumber, PageSize};

use crate::error::Error;
use crate::ltx::{self, LtxHeader, LtxWriter};
use crate::name::Name;
use crate::page_set::PageSet;
use crate::store::Store;
use crate::upload::Upload;

/// Describes a page file to be uploaded.
#[derive(Clone, Copy, Debug)]
pub struct PageFile {
    /// A [`Name::Snapshot`] or [`Name::Incremental`].
    pub name: Name,
    /// The database's page size.
    pub page_size: PageSize,
    /// The database's size.
    pub page_count: PageCount,
    /// The time of the last commit included.
    pub time: CommitTime,
}

impl PageFile {
    /// Uploads the `changed` pages, or all pages, and blocks until they are stored. `read` supplies
    /// each page. The page index is buffered in an unnamed file in the directory `scratch`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the upload cannot be started or completed. Returns
    /// [`Error::File`] if `read` fails, or if writing to the upload or to the file in `scratch`
    /// fails.
    pub fn upload(
        &self,
        store: &Store,
        changed: Option<&PageSet>,
        scratch: &Path,
        mut read: impl FnMut(PageNumber, &mut [u8]) -> io::Result<()>,
    ) -> Result<(), Error> {
        let Self {
            name,
            page_size,
            page_count,
            time,
        } = *self;
        let failed = |source| Error::file(store.key_of(name).as_ref())(source);
        let header = LtxHeader {
            page_size,
            page_count,
            first: first_id(name),
            last: name.end(),
            time_ms: time.0.div_ceil(1000),
        };
        let pages = (1..=page_count.0).filter_map(PageNumber::new);
        let pages = pages.filter(|page| *page != page_size.lock_byte_page());
        let pages = pages.filter(|page| changed.is_none_or(|changed| changed.has(*page)));
        let bytes = u64::from(page_count.0) * u64::from(page_size.bytes());
        let time = UNIX_EPOCH + Duration::from_millis(header.time_ms);
        let upload = Upload::start(store, name, bytes, time)?;
        let mut writer = LtxWriter::new(upload, &header, scratch).map_err(failed)?;
        let mut image = vec![0; page_size.len()];
        for page in pages {
            read(page, &mut image).map_err(failed)?;
            writer.push(page, &image).map_err(failed)?;
        }
        writer.finish().map_err(failed)?.finish()
    }

    /// Downloads a page file and checks its checksum.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the download fails, and a [defect](Error::is_defect) if the page
    /// file is missing, is corrupt or does not match the encryption key.
    pub fn check(store: &Store, name: Name) -> Result<(), Error> {
        download(store, name, |_, _, _| Ok(())).map(drop)
    }
}

/// Passes each page of a page file to `each`. The pages are valid only if the result is `Ok`.
pub(crate) fn download(
    store: &Store,
    name: Name,
    mut each: impl FnMut(&LtxHeader, PageNumber, &[u8]) -> Result<(), Error>,
) -> Result<LtxHeader, Error> {
    let key = store.key_of(name);
    let each = |header: &_, page, image: &_| each(header, page, image).map_err(io::Error::other);
    let header = ltx::read(&mut store.read(name)?.0, each).map_err(|error| {
        let from_each = error.downcast::<Error>();
        from_each.unwrap_or_else(|error| Error::reading(&key, error))
    })?;
    if (header.first, header.last) != (first_id(name), name.end()) {
        return Err(Error::corrupt(&key, &"the header does not match the key"));
    }
    Ok(header)
}

const fn first_id(name: Name) -> u64 {
    match name {
        Name::Incremental { after, .. } => after + 1,
        _ => 1,
    }
}
