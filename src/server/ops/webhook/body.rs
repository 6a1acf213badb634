//! The body of a webhook request. A large body is spooled to an unlinked file, so that a commit of
//! any size is sent with a `Content-Length`, and can be sent again, in bounded memory.

use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};

use wallaby_pages::SpooledBytes;

/// A complete body. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct Body {
    /// The JSON before the first message.
    pub(super) envelope: Bytes,
    pub(super) spool: Arc<SpooledBytes>,
    /// What follows the spooled part.
    pub(super) tail: Bytes,
    /// The bytes of the spool and the tail that hold this body's messages.
    pub(super) range: Range<u64>,
}

/// Returns a spool for the start of a batch's messages, with its file in `dir`.
pub(super) fn spool(dir: &Path) -> SpooledBytes {
    // A failed write to the Raft log would take the node out of service.
    SpooledBytes::new(dir.join("webhook.spool"), 0).with_disk_reserve(RESERVED_BYTES)
}

/// Reads the chunk that starts at `offset`, up to `end`. Blocks.
fn chunk(spool: &SpooledBytes, offset: u64, end: u64) -> io::Result<Bytes> {
    let rest = usize::try_from(end.min(spool.len()) - offset).unwrap_or(usize::MAX);
    let mut chunk = vec![0; rest.min(CHUNK_BYTES)];
    spool.read_at(&mut chunk, offset)?;
    Ok(chunk.into())
}

impl Body {
    pub(super) fn bytes(&self) -> u64 {
        (self.envelope.len() + END.len()) as u64 + self.range.end - self.range.start
    }

    pub(super) fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let offsets = self.spooled_offsets();
        let rest = [self.unspooled(), Bytes::from(END)];
        let spool = self.spool;
        let end = self.range.end;
        let spooled = stream::iter(offsets).then(move |offset| {
            let spool = Arc::clone(&spool);
            wallaby_runtime::tasks::blocking::blocking(move || chunk(&spool, offset, end))
        });
        let envelope = stream::iter([Ok(self.envelope)]);
        envelope.chain(spooled).chain(stream::iter(rest.map(Ok)))
    }

    /// Writes the body to standard output as one line. Blocks.
    pub(super) fn write_line(&self) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(&self.envelope)?;
        for offset in self.spooled_offsets() {
            out.write_all(&chunk(&self.spool, offset, self.range.end)?)?;
        }
        out.write_all(&self.unspooled())?;
        writeln!(out, "{END}")?;
        out.flush()
    }

    /// The offsets of the chunks that are in the spool.
    fn spooled_offsets(&self) -> impl Iterator<Item = u64> + Send + use<> {
        (self.range.start..self.range.end.min(self.spool.len())).step_by(CHUNK_BYTES)
    }

    fn unspooled(&self) -> Bytes {
        let [start, end] = [self.range.start, self.range.end].map(|offset| {
            let in_tail = offset.saturating_sub(self.spool.len());
            usize::try_from(in_tail).expect("the tail is in memory")
        });
        self.tail.slice(start..end)
    }
}

/// The JSON after the last message.
const END: &str = "]}";
const CHUNK_BYTES: usize = 256 << 10;
const RESERVED_BYTES: u64 = 256 << 20;
