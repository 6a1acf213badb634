//! Read access to the shared-memory WAL-index.

use wallaby_wal::PageNumber;
use wallaby_wal::index::{self, IndexHeader};

use crate::error::Error;
use crate::vfs::ffi::{self, ResultCode};

/// Reads the WAL-index header. The copies must agree, because only the writer thread updates them.
pub(crate) fn read_header(main: ffi::File) -> Result<IndexHeader, Error> {
    let region = main.region(0).map_err(failed("map the WAL-index"))?;
    let mut copies = [0; 2 * index::INDEX_HEADER_BYTES];
    region.read(0, &mut copies);
    IndexHeader::parse_copies(&copies).map_err(|error| {
        tracing::error!(%error, "the WAL-index is corrupt");
        Error::Vfs {
            what: "read the WAL-index header",
            code: libsqlite3_sys::SQLITE_CORRUPT,
        }
    })
}

/// Returns a function that converts the result code of a failed VFS call to an [`Error`].
pub(crate) fn failed(what: &'static str) -> impl Fn(ResultCode) -> Error {
    move |code| Error::Vfs { what, code: code.0 }
}

/// Returns the last frame, up to `frame_max`, that holds the page in these regions.
pub(crate) fn last_frame_of(
    regions: &[(u32, ffi::Region)],
    page: PageNumber,
    frame_max: u32,
) -> Result<Option<u32>, Error> {
    for &(number, region) in regions.iter().rev() {
        let found = index::lookup_words(|offset| region.word(offset), number, page, frame_max);
        if let Some(frame) = found.map_err(|_| index_corrupt())? {
            return Ok(Some(frame));
        }
    }
    Ok(None)
}

/// Logs and returns the error for a failed lookup in a corrupt WAL-index.
pub(crate) fn index_corrupt() -> Error {
    tracing::error!("the WAL-index is corrupt");
    Error::Vfs {
        what: "find a frame in the WAL-index",
        code: libsqlite3_sys::SQLITE_CORRUPT,
    }
}
