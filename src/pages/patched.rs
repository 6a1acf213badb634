//! Encoding of a captured transaction as a delta of page patches.

use std::io;

use bytes::Bytes;
use wal::patch::{self, PAGES_MAX};
use wal::{DeltaHeader, DeltaWriter, Encoding, PageNumber};

use super::capture::Captured;

impl Captured<'_> {
    /// Encodes the whole transaction as one delta of patches, with metadata from the layer above.
    ///
    /// A page whose base version is corrupt on this node is stored as a full image, so the
    /// corruption does not spread and the new image supersedes it.
    ///
    /// # Errors
    ///
    /// Fails if the WAL-index or the spool file cannot be read.
    ///
    /// # Panics
    ///
    /// If the header is invalid or belongs to a multi-chunk batch.
    pub fn patches(&self, header: DeltaHeader, metadata: &[u8]) -> io::Result<Bytes> {
        let mut writer = DeltaWriter::new(header, Encoding::Zstd);
        writer.set_metadata(metadata);
        self.patches_into(writer)
    }

    /// Like [`Self::patches`], with a writer that has no pages yet.
    ///
    /// # Errors
    ///
    /// As for [`Self::patches`].
    pub fn patches_into(&self, mut writer: DeltaWriter) -> io::Result<Bytes> {
        let before = self.before().map_err(io::Error::other)?;
        let size = self.page_size().len();
        let (mut small, mut large) = (Block::default(), Block::default());
        for (index, page) in self.page_numbers().iter().enumerate() {
            let (mut old, mut new) = (vec![0; size], vec![0; size]);
            self.read(index, &mut new)?;
            let block = match before.read(*page, &mut old) {
                Ok(()) if patch::is_small(&old, &new) => &mut small,
                Ok(()) => &mut large,
                Err(error) => {
                    tracing::warn!(%error, "cannot read the base page; storing a full page image");
                    writer.push(*page, &new);
                    continue;
                }
            };
            block.0.push((*page, old, new));
        }
        small.write(&mut writer);
        large.write(&mut writer);
        Ok(writer.finish())
    }
}

/// Pages with their old and new images.
#[derive(Default)]
struct Block(Vec<(PageNumber, Vec<u8>, Vec<u8>)>);

impl Block {
    fn write(&self, writer: &mut DeltaWriter) {
        for pages in self.0.chunks(PAGES_MAX) {
            let versions = pages
                .iter()
                .map(|(page, old, new)| (*page, &old[..], &new[..]));
            writer.push_patches(&versions.collect::<Vec<_>>());
        }
    }
}
