//! A large object on its way to a store: no more than a few parts of it are in memory.

use std::io::{self, Write};

use object_store::{MultipartUpload, WriteMultipart};
use tokio::runtime::Runtime;

/// What an object is sent in.
pub(crate) struct Parts<'a> {
    runtime: &'a Runtime,
    writer: Option<WriteMultipart>,
}

impl<'a> Parts<'a> {
    /// For an object of about this size.
    pub(crate) fn new(runtime: &'a Runtime, begun: Box<dyn MultipartUpload>, bytes: u64) -> Self {
        let part_bytes = usize::try_from(bytes / PARTS_MAX).unwrap_or(usize::MAX);
        let part_bytes = part_bytes.max(PART_BYTES_MIN);
        Self {
            runtime,
            writer: Some(WriteMultipart::new_with_chunk_size(begun, part_bytes)),
        }
    }

    pub(crate) fn finish(mut self) -> object_store::Result<()> {
        let writer = self.writer.take().expect(UNFINISHED);
        self.runtime.block_on(writer.finish()).map(drop)
    }
}

impl Drop for Parts<'_> {
    /// What was sent of it would be kept, and paid for.
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take() {
            // The store may be what failed.
            drop(self.runtime.block_on(writer.abort()));
        }
    }
}

impl Write for Parts<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let writer = self.writer.as_mut().expect(UNFINISHED);
        // What is on its way is in memory.
        let room = writer.wait_for_capacity(PARTS_UNDER_WAY_MAX);
        self.runtime.block_on(room)?;
        // It starts a task for each part.
        let _runtime = self.runtime.enter();
        writer.write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// S3 takes 10,000 of at least 5 MiB.
const PARTS_MAX: u64 = 9000;
const PART_BYTES_MIN: usize = 8 << 20;
const PARTS_UNDER_WAY_MAX: usize = 3;
const UNFINISHED: &str = "only its end takes it";
