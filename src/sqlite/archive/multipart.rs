//! A blocking writer for multipart uploads, which keeps only a few parts in memory.

use std::io::{self, Write};

use object_store::{MultipartUpload, WriteMultipart};
use tokio::runtime::Runtime;

/// A multipart upload in progress. Dropping it before `finish` aborts the upload.
pub(crate) struct MultipartWriter<'a> {
    runtime: &'a Runtime,
    writer: Option<WriteMultipart>,
    /// The parts that may be in memory, including the one that is being filled.
    parts_max: usize,
}

impl<'a> MultipartWriter<'a> {
    /// `bytes` is the approximate size of the object, which determines the part size. The writer
    /// holds as many parts as fit into `memory_bytes`, and at least one.
    pub(crate) fn new(
        runtime: &'a Runtime,
        upload: Box<dyn MultipartUpload>,
        bytes: u64,
        memory_bytes: usize,
    ) -> Self {
        let part_bytes = usize::try_from(bytes / PARTS_MAX).unwrap_or(usize::MAX);
        let part_bytes = part_bytes.max(PART_BYTES_MIN);
        Self {
            runtime,
            writer: Some(WriteMultipart::new_with_chunk_size(upload, part_bytes)),
            parts_max: (memory_bytes / part_bytes).clamp(1, PARTS_IN_MEMORY_MAX),
        }
    }

    pub(crate) fn finish(mut self) -> object_store::Result<()> {
        let writer = self.writer.take().expect(UNFINISHED);
        self.runtime.block_on(writer.finish()).map(drop)
    }
}

impl Drop for MultipartWriter<'_> {
    /// Aborts the upload, because the store would keep the uploaded parts and charge for them.
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take() {
            // Best effort: the store may be unreachable.
            drop(self.runtime.block_on(writer.abort()));
        }
    }
}

impl Write for MultipartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let writer = self.writer.as_mut().expect(UNFINISHED);
        let capacity = writer.wait_for_capacity(self.parts_max);
        self.runtime.block_on(capacity)?;
        // `write` spawns a task for each part.
        let _runtime = self.runtime.enter();
        writer.write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// S3 allows up to 10,000 parts of at least 5 MiB each.
const PARTS_MAX: u64 = 9000;
const PART_BYTES_MIN: usize = 5 << 20;
const PARTS_IN_MEMORY_MAX: usize = 4;
const UNFINISHED: &str = "the writer is taken only by `finish` and `drop`";
