//! Reads and writes frames on a QUIC stream.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::OwnedSemaphorePermit;

use super::error::{CloseCode, TransportError};
use super::frame::{Decoder, Frame, Header, Priority, Progress, Role, encode_header};
use super::limits::{FRAME_HEADER_BYTES, READ_BYTES_MAX};

/// The sending half of a long-lived stream.
///
/// Dropping the writer without [`FrameWriter::finish`] resets the stream. The reader then gets
/// [`TransportError::Closed`] instead of a clean end, and frames in flight may be lost.
pub struct FrameWriter {
    stream: SendStream,
    addr: Arc<str>,
    number: u64,
    /// A frame was partially written, so the peer could not decode any further frames.
    inside_frame: bool,
    finished: bool,
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl FrameWriter {
    pub(super) const fn new(stream: SendStream, addr: Arc<str>) -> Self {
        Self {
            stream,
            addr,
            number: 0,
            inside_frame: false,
            finished: false,
            _permit: None,
        }
    }

    /// Holds a long-lived stream permit until this half is dropped.
    pub(super) fn with_permit(mut self, permit: Arc<OwnedSemaphorePermit>) -> Self {
        self._permit = Some(permit);
        self
    }

    /// Sends `head` followed by `body` as one frame. `head` is copied; the chunks of `body` are
    /// shared until the peer acknowledges them. Waits if the peer is not reading.
    ///
    /// Not cancel-safe: dropping the future leaves the stream unusable, and the next call fails.
    ///
    /// # Errors
    /// [`TransportError::TooLong`] before anything is sent; [`TransportError::Closed`] or
    /// [`TransportError::Overloaded`] if the peer or the connection ended the stream.
    pub async fn send(&mut self, head: &[u8], body: &[Bytes]) -> Result<(), TransportError> {
        self.send_as(Role::Body, 0, Priority::Control, head, body)
            .await
    }

    /// Closes the stream cleanly. Frames already sent are still delivered.
    pub fn finish(mut self) {
        if !self.inside_frame {
            self.finished = true;
            // Fails only if the stream is already closed.
            let _ = self.stream.finish();
        }
    }

    pub(super) async fn send_as(
        &mut self,
        role: Role,
        kind: u8,
        priority: Priority,
        head: &[u8],
        body: &[Bytes],
    ) -> Result<(), TransportError> {
        if self.inside_frame {
            return Err(TransportError::Closed {
                addr: self.addr.to_string(),
                reason: "an earlier frame was only partially sent".to_owned(),
            });
        }
        let mut bytes = head.len() as u64;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(head);
        for chunk in body {
            bytes += chunk.len() as u64;
            hasher.update(chunk);
        }
        let bytes_max = role.bytes_max();
        let payload_bytes = match u32::try_from(bytes) {
            Ok(payload_bytes) if payload_bytes <= bytes_max => payload_bytes,
            _ => return Err(TransportError::TooLong { bytes, bytes_max }),
        };
        let header = Header {
            role,
            kind,
            priority,
            payload_bytes,
            payload_checksum: hasher.finalize(),
        };
        let mut first = BytesMut::with_capacity(FRAME_HEADER_BYTES + head.len());
        first.extend_from_slice(&encode_header(&header, self.number));
        first.extend_from_slice(head);
        let mut chunks = Vec::with_capacity(1 + body.len());
        chunks.push(first.freeze());
        chunks.extend(body.iter().filter(|chunk| !chunk.is_empty()).cloned());
        self.inside_frame = true;
        self.stream
            .write_all_chunks(&mut chunks)
            .await
            .map_err(|error| TransportError::writing(&self.addr, &error))?;
        self.inside_frame = false;
        self.number += 1;
        Ok(())
    }

    pub(super) fn set_priority(&self, priority: Priority) {
        // Fails only if the stream is closed, in which case the priority is irrelevant.
        let _ = self.stream.set_priority(priority.level());
    }

    /// Resolves when the peer stops this direction of the stream or the connection is lost. Never
    /// resolves after a clean end.
    pub(super) fn abandoned(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.stream.stopped();
        async move {
            if matches!(stopped.await, Ok(None)) {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Resolves when the peer has received all data or delivery has become impossible.
    pub(super) fn delivered(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.stream.stopped();
        async move {
            let _ = stopped.await;
        }
    }

    pub(super) fn reset(mut self, code: CloseCode) {
        self.finished = true;
        // Fails only if the stream is already closed.
        let _ = self.stream.reset(code.into());
    }
}

impl Drop for FrameWriter {
    fn drop(&mut self) {
        if !self.finished {
            // By default quinn finishes a dropped stream cleanly, so the reader could not tell a
            // crash from a normal end. Fails only if the stream is already closed.
            let _ = self.stream.reset(CloseCode::Cancelled.into());
        }
    }
}

/// The receiving half of a long-lived stream. Dropping it tells the sender to stop.
pub struct FrameReader {
    stream: RecvStream,
    addr: Arc<str>,
    decoder: Decoder,
    pending: Bytes,
    failed: Option<TransportError>,
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl FrameReader {
    pub(super) fn new(stream: RecvStream, addr: Arc<str>, expected: &'static [Role]) -> Self {
        Self {
            stream,
            addr,
            decoder: Decoder::new(expected),
            pending: Bytes::new(),
            failed: None,
            _permit: None,
        }
    }

    /// Holds a long-lived stream permit until this half is dropped.
    pub(super) fn with_permit(mut self, permit: Arc<OwnedSemaphorePermit>) -> Self {
        self._permit = Some(permit);
        self
    }

    /// Returns the next frame's payload, or `None` after the sender's [`FrameWriter::finish`].
    /// Cancel-safe: dropping the future loses no data.
    ///
    /// # Errors
    /// [`TransportError::Corrupt`], [`TransportError::Closed`] or [`TransportError::Overloaded`].
    /// Later calls return the same error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, TransportError> {
        let frame = self.next_frame().await?;
        Ok(frame.map(|frame| frame.payload))
    }

    /// Accepts only `Body` frames from now on.
    pub(super) const fn expect_body(&mut self) {
        self.decoder.expect(&[Role::Body]);
    }

    pub(super) async fn next_frame(&mut self) -> Result<Option<Frame>, TransportError> {
        loop {
            match self.advance().await? {
                Some(Progress::Frame(frame)) => return Ok(Some(frame)),
                Some(Progress::Header(_) | Progress::NeedMore) => {}
                None => return Ok(None),
            }
        }
    }

    /// Returns the next header without waiting for its payload. `next_frame` then returns the
    /// frame.
    pub(super) async fn next_header(&mut self) -> Result<Option<Header>, TransportError> {
        loop {
            match self.advance().await? {
                Some(Progress::Header(header)) => return Ok(Some(header)),
                Some(Progress::Frame(_) | Progress::NeedMore) => {}
                None => return Ok(None),
            }
        }
    }

    /// Drops the reader after the last frame. If the stream's end stayed unread, quinn would ask
    /// the sender to stop, which doubles the packets of a short request.
    pub(super) fn finish(mut self) {
        let end = pin!(self.stream.read_chunk(1, true));
        drop(end.poll(&mut Context::from_waker(Waker::noop())));
    }

    pub(super) fn stop(mut self, code: CloseCode) {
        // Fails only if the stream is already closed.
        let _ = self.stream.stop(code.into());
    }

    /// Decodes buffered bytes, or reads more if needed. Returns `None` at the end of the stream.
    async fn advance(&mut self) -> Result<Option<Progress>, TransportError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let result = self.try_advance().await;
        if let Err(error) = &result {
            self.failed = Some(error.clone());
            if matches!(error, TransportError::Corrupt { .. }) {
                // Fails only if the stream is already closed.
                let _ = self.stream.stop(CloseCode::Corrupt.into());
            }
        }
        result
    }

    async fn try_advance(&mut self) -> Result<Option<Progress>, TransportError> {
        let progress = self.decoder.feed(&mut self.pending)?;
        if progress != Progress::NeedMore {
            return Ok(Some(progress));
        }
        let chunk = self.stream.read_chunk(READ_BYTES_MAX, true).await;
        match chunk.map_err(|error| TransportError::reading(&self.addr, &error))? {
            Some(chunk) => {
                self.pending = chunk.bytes;
                Ok(Some(Progress::NeedMore))
            }
            None => {
                self.decoder.end()?;
                Ok(None)
            }
        }
    }
}
