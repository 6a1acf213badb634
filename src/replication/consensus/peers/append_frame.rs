//! The wire format of Raft's AppendEntries request.
//!
//! | Size | Field | Meaning |
//! |---|---|---|
//! | 4 | header length | bytes of everything before the payloads |
//! | 4 | entry count | |
//! | 17 | vote | term, node, committed |
//! | 25 | previous log id | presence, term, node, index |
//! | 25 | leader's commit | presence, term, node, index |
//! | ... | entries | for each: kind (0 inline, 1 payload), length, then see below |
//! | ... | payloads | of the entries of kind 1, in order, without padding |
//!
//! An entry of kind 0 continues with `length` bytes in the log's encoding. An entry of kind 1 (a
//! normal entry) continues with its log id (term, node, index) and has `length` bytes in the
//! payload section. A payload is the encoded delta, which is neither copied nor parsed here.
//! Integers are little-endian. The enclosing transport frame carries the CRC.

use bytes::{Buf as _, Bytes, TryGetError};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use wallaby_raft_log::codec::{CodecError, decode_entry, encode_entry};
use wallaby_raft_log::{Entry, LeaderId, LogId, Payload, TypeConfig, Vote};

/// Why an append frame could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum AppendFrameError {
    /// The frame ends before its header begins.
    #[error("append frame is too short")]
    TooShort,
    /// The stated length of the header does not fit the frame.
    #[error("append frame has an invalid header length")]
    InvalidHeaderLength,
    /// The header ends within a field.
    #[error("append frame has a truncated header")]
    TruncatedHeader(#[from] TryGetError),
    /// An entry's payload extends beyond the frame.
    #[error("append frame has a truncated payload")]
    TruncatedPayload,
    /// An entry within the header exceeds the size limit.
    #[error("append frame has an oversized inline entry")]
    EntryTooLarge,
    /// This byte names no kind of entry.
    #[error("append frame has an entry of unknown kind {0}")]
    UnknownEntryKind(u8),
    /// Bytes follow the last entry.
    #[error("append frame has trailing bytes")]
    TrailingBytes,
    /// The indexes of the entries have a gap.
    #[error("append frame has non-consecutive entries")]
    NonConsecutiveEntries,
    /// An entry cannot be decoded.
    #[error(transparent)]
    Entry(#[from] CodecError),
}

/// Returns the encoded header, and the payloads to send unchanged after it.
pub fn encode(request: &AppendEntriesRequest<TypeConfig>) -> (Vec<u8>, Vec<Bytes>) {
    let mut header = Vec::with_capacity(FIXED_BYTES + request.entries.len() * 29);
    let mut payloads = Vec::new();
    header.extend_from_slice(&[0; 4]);
    let count = u32::try_from(request.entries.len()).expect("entry count fits in u32");
    header.extend_from_slice(&count.to_le_bytes());
    header.extend_from_slice(&request.vote.leader_id.term.to_le_bytes());
    header.extend_from_slice(&request.vote.leader_id.node_id.to_le_bytes());
    header.push(u8::from(request.vote.committed));
    encode_log_id(&mut header, request.prev_log_id);
    encode_log_id(&mut header, request.leader_commit);
    for entry in &request.entries {
        if let EntryPayload::Normal(Payload(payload)) = &entry.payload {
            header.push(KIND_PAYLOAD);
            push_length(&mut header, payload.len());
            encode_id(&mut header, entry.log_id);
            payloads.push(payload.clone());
        } else {
            let mut inline = Vec::new();
            encode_entry(entry, &mut inline).expect("memberships are far below the limit");
            header.push(KIND_INLINE);
            push_length(&mut header, inline.len());
            header.extend_from_slice(&inline);
        }
    }
    let header_bytes = u32::try_from(header.len()).expect("header length fits in u32");
    header[..4].copy_from_slice(&header_bytes.to_le_bytes());
    (header, payloads)
}

/// Decodes a frame. The payloads are slices of `frame`, not copies.
pub fn decode(frame: &Bytes) -> Result<AppendEntriesRequest<TypeConfig>, AppendFrameError> {
    if frame.len() < FIXED_BYTES {
        return Err(AppendFrameError::TooShort);
    }
    let header_bytes = (&frame[..]).get_u32_le() as usize;
    if header_bytes < FIXED_BYTES || header_bytes > frame.len() {
        return Err(AppendFrameError::InvalidHeaderLength);
    }
    let mut payloads = frame.slice(header_bytes..);
    let mut header = frame.slice(4..header_bytes);
    let count = header.try_get_u32_le()?;
    let leader_id = LeaderId {
        term: header.try_get_u64_le()?,
        node_id: header.try_get_u64_le()?,
    };
    let vote = Vote {
        leader_id,
        committed: header.try_get_u8()? != 0,
    };
    let prev_log_id = decode_log_id(&mut header)?;
    let leader_commit = decode_log_id(&mut header)?;
    // Each entry takes at least 5 bytes (kind and length), which bounds the allocation.
    let mut entries = Vec::with_capacity((count as usize).min(header.len() / 5));
    for _ in 0..count {
        let kind = header.try_get_u8()?;
        let length = header.try_get_u32_le()? as usize;
        entries.push(match kind {
            KIND_INLINE if length > INLINE_BYTES_MAX => {
                return Err(AppendFrameError::EntryTooLarge);
            }
            KIND_INLINE if length > header.len() => {
                return Err(AppendFrameError::InvalidHeaderLength);
            }
            KIND_INLINE => decode_entry(header.split_to(length))?,
            KIND_PAYLOAD => {
                let log_id = decode_id(&mut header)?;
                if length > payloads.len() {
                    return Err(AppendFrameError::TruncatedPayload);
                }
                let payload = EntryPayload::Normal(Payload(payloads.split_to(length)));
                Entry { log_id, payload }
            }
            _ => return Err(AppendFrameError::UnknownEntryKind(kind)),
        });
    }
    if !payloads.is_empty() || !header.is_empty() {
        return Err(AppendFrameError::TrailingBytes);
    }
    // openraft and the log require consecutive indexes and would stop the node otherwise.
    let mut before = prev_log_id.map(|prev| prev.index);
    let mut follows = |entry: &Entry| {
        let index = before.map_or(Some(0), |before| before.checked_add(1));
        before = Some(entry.log_id.index);
        index == before
    };
    if !entries.iter().all(&mut follows) {
        return Err(AppendFrameError::NonConsecutiveEntries);
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    })
}

/// Returns the last log id that the receiver has after accepting `request`.
pub(crate) fn last(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}

/// Returns the approximate size of `request` in bytes, for flow control.
pub(crate) fn weight(request: &AppendEntriesRequest<TypeConfig>) -> usize {
    request
        .entries
        .iter()
        .map(|entry| match &entry.payload {
            EntryPayload::Normal(payload) => payload.0.len() + 64,
            _ => 256,
        })
        .sum()
}

fn push_length(header: &mut Vec<u8>, length: usize) {
    let length = u32::try_from(length).expect("entry length fits in u32");
    header.extend_from_slice(&length.to_le_bytes());
}

fn encode_log_id(header: &mut Vec<u8>, id: Option<LogId>) {
    header.push(u8::from(id.is_some()));
    let nothing = LogId::new(
        LeaderId {
            term: 0,
            node_id: 0,
        },
        0,
    );
    encode_id(header, id.unwrap_or(nothing));
}

fn encode_id(header: &mut Vec<u8>, id: LogId) {
    let leader = id.committed_leader_id();
    header.extend_from_slice(&leader.term.to_le_bytes());
    header.extend_from_slice(&leader.node_id.to_le_bytes());
    header.extend_from_slice(&id.index.to_le_bytes());
}

fn decode_id(header: &mut Bytes) -> Result<LogId, TryGetError> {
    let term = header.try_get_u64_le()?;
    let node_id = header.try_get_u64_le()?;
    Ok(LogId::new(
        LeaderId { term, node_id },
        header.try_get_u64_le()?,
    ))
}

fn decode_log_id(header: &mut Bytes) -> Result<Option<LogId>, TryGetError> {
    let is_present = header.try_get_u8()? != 0;
    Ok(is_present.then_some(decode_id(header)?))
}

const KIND_INLINE: u8 = 0;
const KIND_PAYLOAD: u8 = 1;
const FIXED_BYTES: usize = 4 + 4 + 17 + 25 + 25;
/// The size limit of an inline entry. Only memberships are large, and thousands of members fit.
const INLINE_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> AppendEntriesRequest<TypeConfig> {
        let id = |index| {
            LogId::new(
                LeaderId {
                    term: 2,
                    node_id: 9,
                },
                index,
            )
        };
        let normal = |index, bytes: &'static [u8]| Entry {
            log_id: id(index),
            payload: EntryPayload::Normal(Payload(Bytes::from_static(bytes))),
        };
        AppendEntriesRequest {
            vote: Vote {
                leader_id: LeaderId {
                    term: 2,
                    node_id: 9,
                },
                committed: true,
            },
            prev_log_id: Some(id(4)),
            entries: vec![
                normal(5, b"first"),
                Entry {
                    log_id: id(6),
                    payload: EntryPayload::Blank,
                },
                normal(7, b""),
            ],
            leader_commit: None,
        }
    }

    fn frame() -> Bytes {
        let (mut bytes, payloads) = encode(&example());
        for payload in payloads {
            bytes.extend_from_slice(&payload);
        }
        Bytes::from(bytes)
    }

    #[test]
    fn frame_round_trips() {
        let read = decode(&frame()).unwrap();
        assert_eq!(format!("{read:?}"), format!("{:?}", example()));
        let EntryPayload::Normal(payload) = &read.entries[0].payload else {
            panic!("expected a normal entry")
        };
        assert_eq!(&payload.0[..], b"first");
    }

    #[test]
    fn truncation_fails_and_bit_flips_do_not_panic() {
        let bytes = frame();
        for length in 0..bytes.len() {
            assert!(decode(&bytes.slice(..length)).is_err(), "{length} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            // The transport's CRC detects the corruption. The decoder only must not panic.
            drop(decode(&Bytes::from(corrupted)));
        }
    }
}
