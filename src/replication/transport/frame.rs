//! The frame format used on every stream (version 1, little-endian).
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 4 | length | payload size in bytes |
//! | 4 | 1 | role | see [`Role`] |
//! | 5 | 1 | kind | the upper layer's message kind; zero except in `Request` and `Open` |
//! | 6 | 1 | priority | 0 control, 1 data, 2 bulk; zero except in `Request` and `Open` |
//! | 7 | 1 | reserved | zero |
//! | 8 | 4 | payload checksum | CRC-32 of the payload |
//! | 12 | 4 | header checksum | CRC-32 of bytes 0 to 11, then of the frame's number as 8 bytes |
//! | 16 | length | payload | |
//!
//! Frames are numbered from zero in each direction of a stream. The number is included in the
//! header checksum but not sent, so a frame that is out of sequence fails the checksum.
//!
//! Frames have no version field. The hello carries the protocol version, so hello frames must keep
//! this format in every version.
//!
//! Any corruption terminates the stream; the decoder never tries to resynchronize. QUIC already
//! authenticates every packet, so these checksums detect memory faults and software bugs.

use bytes::{Bytes, BytesMut};
use wallaby_mutants::Bug;

use super::error::TransportError;
use super::limits::{
    FRAME_BYTES_MAX, FRAME_HEADER_BYTES, HELLO_BYTES_MAX, READ_BYTES_MAX, STREAM_HEADER_BYTES,
};

/// The send priority of a stream. Priorities are strict: no data of a lower priority is sent while
/// data of a higher priority is pending.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Priority {
    /// Heartbeats and votes, whose delay can trigger an election.
    Control = 0,
    /// Entries and forwarded requests.
    Data = 1,
    /// Snapshots.
    Bulk = 2,
}

impl Priority {
    pub(super) const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Control),
            1 => Some(Self::Data),
            2 => Some(Self::Bulk),
            _ => None,
        }
    }

    /// The quinn stream priority, where higher values are sent first.
    pub(super) const fn level(self) -> i32 {
        match self {
            Self::Control => 2,
            Self::Data => 1,
            Self::Bulk => 0,
        }
    }
}

/// The type of a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Role {
    /// Identifies the dialing node. The first frame on a connection's first stream.
    Hello = 1,
    /// The reply to `Hello`.
    HelloReply = 2,
    /// A request that expects one reply.
    Request = 3,
    /// The reply.
    Reply = 4,
    /// The first frame of a long-lived stream.
    Open = 5,
    /// Every later frame of a long-lived stream, in both directions.
    Body = 6,
}

impl Role {
    /// The maximum payload size for this role, in bytes.
    #[must_use]
    pub const fn bytes_max(self) -> u32 {
        match self {
            Self::Hello | Self::HelloReply => HELLO_BYTES_MAX,
            Self::Body | Self::Reply => FRAME_BYTES_MAX,
            Self::Open | Self::Request => FRAME_BYTES_MAX + STREAM_HEADER_BYTES,
        }
    }

    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Hello),
            2 => Some(Self::HelloReply),
            3 => Some(Self::Request),
            4 => Some(Self::Reply),
            5 => Some(Self::Open),
            6 => Some(Self::Body),
            _ => None,
        }
    }
}

/// A decoded frame header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Header {
    /// The frame type.
    pub role: Role,
    /// The upper layer's message kind; zero except in `Request` and `Open`.
    pub kind: u8,
    /// The stream's priority; `Control` except in `Request` and `Open`.
    pub priority: Priority,
    /// Payload size in bytes.
    pub payload_bytes: u32,
    /// CRC-32 of the payload.
    pub payload_checksum: u32,
}

impl Header {
    fn decode(bytes: [u8; FRAME_HEADER_BYTES], number: u64) -> Result<Self, TransportError> {
        let [
            l0,
            l1,
            l2,
            l3,
            role,
            kind,
            priority,
            reserved,
            p0,
            p1,
            p2,
            p3,
            h0,
            h1,
            h2,
            h3,
        ] = bytes;
        let summed = [
            l0, l1, l2, l3, role, kind, priority, reserved, p0, p1, p2, p3,
        ];
        if header_checksum(&summed, number) != u32::from_le_bytes([h0, h1, h2, h3]) {
            return Err(TransportError::corrupt("frame header checksum mismatch"));
        }
        let (Some(role), Some(priority)) = (Role::from_byte(role), Priority::from_byte(priority))
        else {
            return Err(TransportError::corrupt("unknown frame role or priority"));
        };
        let plain = kind == 0 && priority == Priority::Control;
        if reserved != 0 || !(plain || matches!(role, Role::Open | Role::Request)) {
            return Err(TransportError::corrupt("nonzero reserved frame field"));
        }
        Ok(Self {
            role,
            kind,
            priority,
            payload_bytes: u32::from_le_bytes([l0, l1, l2, l3]),
            payload_checksum: u32::from_le_bytes([p0, p1, p2, p3]),
        })
    }
}

/// A complete frame with verified checksums.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Frame {
    /// The header.
    pub header: Header,
    /// The payload.
    pub payload: Bytes,
}

/// Encodes the header of frame `number` of a stream.
#[must_use]
pub fn encode_header(header: &Header, number: u64) -> [u8; FRAME_HEADER_BYTES] {
    let mut bytes = [0; FRAME_HEADER_BYTES];
    bytes[..4].copy_from_slice(&header.payload_bytes.to_le_bytes());
    bytes[4] = header.role as u8;
    bytes[5] = header.kind;
    bytes[6] = header.priority as u8;
    bytes[8..12].copy_from_slice(&header.payload_checksum.to_le_bytes());
    let checksum = header_checksum(&bytes[..12], number);
    bytes[12..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// An incremental frame decoder for one direction of a stream. Input may be split anywhere.
#[derive(Debug)]
pub struct Decoder {
    expected: &'static [Role],
    number: u64,
    partial_header: BytesMut,
    header: Option<Header>,
    payload: BytesMut,
}

/// The result of [`Decoder::feed`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Progress {
    /// A frame is complete.
    Frame(Frame),
    /// A header is complete and its length is within the limit. The payload follows.
    Header(Header),
    /// All input is consumed and more is needed.
    NeedMore,
}

impl Decoder {
    /// Creates a decoder for a new stream that accepts only the `expected` roles.
    #[must_use]
    pub fn new(expected: &'static [Role]) -> Self {
        Self {
            expected,
            number: 0,
            partial_header: BytesMut::new(),
            header: None,
            payload: BytesMut::new(),
        }
    }

    /// Changes the accepted roles, starting with the next frame.
    pub(super) const fn expect(&mut self, expected: &'static [Role]) {
        self.expected = expected;
    }

    /// Consumes input up to the end of the next header or frame.
    ///
    /// The buffer grows with the bytes received, at most one step ahead, rather than to the length
    /// in the header. A peer that announces 64 MiB and sends nothing uses no memory.
    ///
    /// # Errors
    /// [`TransportError::Corrupt`] for an invalid frame. The stream is then unusable.
    pub fn feed(&mut self, input: &mut Bytes) -> Result<Progress, TransportError> {
        let Some(header) = self.header else {
            return self.feed_header(input);
        };
        let length = header.payload_bytes as usize;
        let missing = length - self.payload.len();
        if self.payload.is_empty() && input.len() >= length {
            // The payload is contiguous in the input, so share it instead of copying.
            return self.finish(header, input.split_to(length));
        }
        let chunk = input.split_to(missing.min(input.len()));
        if self.payload.capacity() - self.payload.len() < chunk.len() {
            let step = self.payload.len().max(READ_BYTES_MAX).min(missing);
            self.payload.reserve(step.max(chunk.len()));
        }
        self.payload.extend_from_slice(&chunk);
        if self.payload.len() < length {
            return Ok(Progress::NeedMore);
        }
        let payload = std::mem::take(&mut self.payload).freeze();
        self.finish(header, payload)
    }

    /// Checks that the stream ended at a frame boundary.
    ///
    /// # Errors
    /// [`TransportError::Corrupt`] if it ended inside a frame.
    pub fn end(&self) -> Result<(), TransportError> {
        if self.header.is_some() || !self.partial_header.is_empty() {
            return Err(TransportError::corrupt("the stream ended inside a frame"));
        }
        Ok(())
    }

    fn feed_header(&mut self, input: &mut Bytes) -> Result<Progress, TransportError> {
        let missing = FRAME_HEADER_BYTES - self.partial_header.len();
        let chunk = input.split_to(missing.min(input.len()));
        self.partial_header.extend_from_slice(&chunk);
        let Some(bytes) = self.partial_header.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(Progress::NeedMore);
        };
        let header = Header::decode(*bytes, self.number)?;
        if !self.expected.contains(&header.role) {
            let what = format!("unexpected {:?} frame", header.role);
            return Err(TransportError::Corrupt { what });
        }
        if header.payload_bytes > header.role.bytes_max() {
            let length = header.payload_bytes;
            let cap = header.role.bytes_max();
            let what = format!("frame length is {length} bytes, more than the {cap} allowed");
            return Err(TransportError::Corrupt { what });
        }
        self.partial_header.clear();
        self.header = Some(header);
        Ok(Progress::Header(header))
    }

    fn finish(&mut self, header: Header, payload: Bytes) -> Result<Progress, TransportError> {
        let is_valid = crc32fast::hash(&payload) == header.payload_checksum;
        if !is_valid && !wallaby_mutants::is(Bug::FrameChecksumIgnored) {
            return Err(TransportError::corrupt("frame payload checksum mismatch"));
        }
        self.header = None;
        self.number += 1;
        Ok(Progress::Frame(Frame { header, payload }))
    }
}

fn header_checksum(summed: &[u8], number: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(summed);
    hasher.update(&number.to_le_bytes());
    hasher.finalize()
}
