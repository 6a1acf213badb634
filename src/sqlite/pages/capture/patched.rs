//! Encoding of a captured transaction as page patches.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use wallaby_wal::patch::{self, PAGES_MAX};
use wallaby_wal::{DeltaHeader, DeltaWriter, Encoding, PageNumber};

use crate::capture::{Captured, CapturedImages};
use crate::read::snapshot::DatabaseSnapshot;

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
        let mut small = Block::default();
        let mut large = Block::default();
        for (index, page) in self.page_numbers().iter().enumerate() {
            let mut old = vec![0; size];
            let mut new = vec![0; size];
            self.read(index, &mut new)?;
            let block = match before(*page, &mut old) {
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

impl CapturedImages<'_> {
    /// Adds a range of the pages to one chunk of a large transaction.
    ///
    /// If `base` is the database before the transaction, pages with few changes become patches.
    /// The other pages, and those whose base version is corrupt, are stored as full images.
    ///
    /// # Errors
    ///
    /// Fails if the spool file cannot be read.
    pub fn write_chunk(
        &self,
        indexes: Range<usize>,
        base: Option<&DatabaseSnapshot>,
        writer: &mut DeltaWriter,
    ) -> io::Result<()> {
        let mut block = Block::default();
        self.for_each(indexes, |page, new| {
            let old = base.and_then(|base| similar_base(base, page, new));
            // The pages of a chunk must ascend, so a full image ends the block.
            if old.is_none() || block.0.len() == PAGES_MAX {
                std::mem::take(&mut block).write(writer);
            }
            match old {
                Some(old) => block.0.push((page, old, new.to_vec())),
                None => writer.push(page, new),
            }
        })?;
        block.write(writer);
        Ok(())
    }
}

/// Returns the base version of a page, if a patch is much smaller than a compressed image.
fn similar_base(base: &DatabaseSnapshot, page: PageNumber, new: &[u8]) -> Option<Vec<u8>> {
    let mut old = vec![0; new.len()];
    // A new page has no base. The snapshot itself reports a corrupt page for repair.
    base.read(page, &mut old).ok()?;
    patch::is_smaller_than(&old, new, new.len() / 4).then_some(old)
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
