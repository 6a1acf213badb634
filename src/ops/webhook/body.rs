//! The body of a webhook request. A large body is spooled to an unlinked file, so that a commit of
//! any size is sent with a `Content-Length`, and can be sent again, in bounded memory.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};

/// The spooled start of a batch's messages.
#[derive(Clone, Default)]
pub(super) struct Spool {
    file: Option<Arc<File>>,
    bytes: u64,
}

/// A complete body. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct Body {
    /// The JSON before the first message.
    pub(super) envelope: Bytes,
    pub(super) spool: Spool,
    /// What follows the spooled part.
    pub(super) tail: Bytes,
    /// The bytes of the spool and the tail that hold this body's messages.
    pub(super) range: Range<u64>,
}

impl Spool {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a blocking writer that appends to the file, which is created in `dir` on first use.
    pub(super) fn writer(self, dir: &Path) -> SpoolWriter {
        let dir = dir.to_owned();
        SpoolWriter { spool: self, dir }
    }

    /// Reads the chunk that starts at `offset`, up to `end`. Blocks.
    fn chunk(&self, offset: u64, end: u64) -> io::Result<Bytes> {
        let rest = usize::try_from(end.min(self.bytes) - offset).unwrap_or(usize::MAX);
        let mut chunk = vec![0; rest.min(CHUNK_BYTES)];
        if let Some(file) = &self.file {
            file.read_exact_at(&mut chunk, offset)?;
        }
        Ok(chunk.into())
    }
}

/// Appends to a spool.
pub(super) struct SpoolWriter {
    pub(super) spool: Spool,
    dir: PathBuf,
}

impl Write for SpoolWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Self { spool, dir } = self;
        // A failed write to the Raft log would take the node out of service.
        let disk = rustix::fs::statvfs(&*dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVED_BYTES + bytes.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &spool.file {
            Some(file) => file,
            None => spool.file.insert(Arc::new(tempfile::tempfile_in(dir)?)),
        };
        file.write_all_at(bytes, spool.bytes)?;
        spool.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Body {
    pub(super) fn bytes(&self) -> u64 {
        (self.envelope.len() + END.len()) as u64 + self.range.end - self.range.start
    }

    pub(super) fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let (offsets, rest) = (self.spooled_offsets(), [self.unspooled(), Bytes::from(END)]);
        let (spool, end) = (self.spool, self.range.end);
        let spooled = stream::iter(offsets).then(move |offset| {
            let spool = spool.clone();
            node::blocking(move || spool.chunk(offset, end))
        });
        let envelope = stream::iter([Ok(self.envelope)]);
        envelope.chain(spooled).chain(stream::iter(rest.map(Ok)))
    }

    /// Writes the body to standard output as one line. Blocks.
    pub(super) fn write_line(&self) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(&self.envelope)?;
        for offset in self.spooled_offsets() {
            out.write_all(&self.spool.chunk(offset, self.range.end)?)?;
        }
        out.write_all(&self.unspooled())?;
        writeln!(out, "{END}")?;
        out.flush()
    }

    /// The offsets of the chunks that are in the spool.
    fn spooled_offsets(&self) -> impl Iterator<Item = u64> + Send + use<> {
        (self.range.start..self.range.end.min(self.spool.bytes)).step_by(CHUNK_BYTES)
    }

    fn unspooled(&self) -> Bytes {
        let [start, end] = [self.range.start, self.range.end].map(|offset| {
            let in_tail = offset.saturating_sub(self.spool.bytes);
            usize::try_from(in_tail).expect("the tail is in memory")
        });
        self.tail.slice(start..end)
    }
}

/// The JSON after the last message.
const END: &str = "]}";
const CHUNK_BYTES: usize = 256 << 10;
const RESERVED_BYTES: u64 = 256 << 20;
