//! The body of a webhook request. A large body is spooled to an unlinked file, so that a commit of
//! any size is sent with a `Content-Length`, and can be sent again, in bounded memory.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};

/// The spooled start of a body.
#[derive(Clone, Default)]
pub(super) struct Spool {
    file: Option<Arc<File>>,
    bytes: u64,
}

/// A complete body. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct Body {
    pub(super) spool: Spool,
    /// What follows the spooled part.
    pub(super) tail: Bytes,
}

impl Spool {
    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Appends to the file, which is created in `dir` on first use. Blocks.
    pub(super) fn append(self, dir: &Path, bytes: &[u8]) -> io::Result<Self> {
        // A failed write to the Raft log would take the node out of service.
        let disk = rustix::fs::statvfs(dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVED_BYTES + bytes.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match self.file {
            Some(file) => file,
            None => Arc::new(tempfile::tempfile_in(dir)?),
        };
        file.write_all_at(bytes, self.bytes)?;
        Ok(Self {
            file: Some(file),
            bytes: self.bytes + bytes.len() as u64,
        })
    }

    /// The offsets of the chunks.
    fn offsets(&self) -> impl Iterator<Item = u64> + Send + use<> {
        (0..self.bytes).step_by(CHUNK_BYTES)
    }

    /// Reads the chunk at `offset`. Blocks.
    fn chunk(&self, offset: u64) -> io::Result<Bytes> {
        let rest = usize::try_from(self.bytes - offset).unwrap_or(usize::MAX);
        let mut chunk = vec![0; rest.min(CHUNK_BYTES)];
        if let Some(file) = &self.file {
            file.read_exact_at(&mut chunk, offset)?;
        }
        Ok(chunk.into())
    }
}

impl Body {
    pub(super) fn bytes(&self) -> u64 {
        self.spool.bytes + self.tail.len() as u64
    }

    pub(super) fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let Self { spool, tail } = self;
        let spooled = stream::iter(spool.offsets()).then(move |offset| {
            let spool = spool.clone();
            node::blocking(move || spool.chunk(offset))
        });
        spooled.chain(stream::iter([Ok(tail)]))
    }

    /// Writes the body to standard output as one line. Blocks.
    pub(super) fn write_line(&self) -> io::Result<()> {
        let mut out = io::stdout().lock();
        for offset in self.spool.offsets() {
            out.write_all(&self.spool.chunk(offset)?)?;
        }
        out.write_all(&self.tail)?;
        out.write_all(b"\n")?;
        out.flush()
    }
}

const CHUNK_BYTES: usize = 256 << 10;
const RESERVED_BYTES: u64 = 256 << 20;
