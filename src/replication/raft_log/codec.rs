//! Stable binary encodings of openraft's log id, vote, membership and entry.
//!
//! These encodings are used in log records, the checkpoint record, snapshot manifests and on the
//! wire. Integers are little-endian. Reserved bytes must be zero, and decoders check them.
//! openraft's own serialization is not used because its layout changes between versions.
//!
//! Log id, 24 bytes:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | term | the leader's term |
//! | 8 | 8 | node | the leader's Raft id |
//! | 16 | 8 | index | index in the log |
//!
//! Optional log id, 32 bytes: a presence byte (0 or 1), 7 zeros, then the log id (zeros if absent).
//!
//! Vote, 24 bytes:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | term | term voted in |
//! | 8 | 8 | node | candidate voted for |
//! | 16 | 1 | committed | 1 = a quorum has granted it |
//! | 17 | 7 | reserved | zero |
//!
//! Entry, a 32-byte header followed by the payload:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 24 | log id | as above |
//! | 24 | 1 | kind | 0 blank, 1 payload, 2 membership |
//! | 25 | 3 | reserved | zero |
//! | 28 | 4 | length | payload length in bytes; 0 for blank |
//! | 32 | length | payload | opaque bytes, or a membership (see below) with no log id |
//!
//! Membership, a 48-byte header followed by two lists:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 2 | version | 1, or 2 if any member's role is not voter |
//! | 2 | 6 | reserved | zero |
//! | 8 | 32 | log id | optional log id of the entry that contains the membership |
//! | 40 | 4 | sets | number of voter sets: 1, or 2 during joint consensus |
//! | 44 | 4 | members | number of nodes, both voters and learners |
//! | 48 | | per set | u32 count, then that many ids of 8 bytes, ascending |
//! | | | per member | id u64; lengths of name, Raft and HTTP address, u32 each; the 3 strings |
//! | | 1 | role | only in version 2, after each member: 0 voter, 1 read replica, 2 leaving |
//!
//! Version 1 is written whenever it can express the roles.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;

pub use super::fields::CodecError;
use super::fields::FieldReader;
use super::types::{
    Entry, LeaderId, LogId, Member, Membership, Payload, Role, StoredMembership, Vote,
};

/// Size of an encoded log id.
pub const LOG_ID_BYTES: usize = 24;
/// Size of an encoded optional log id.
pub const LOG_ID_OPTION_BYTES: usize = 32;
/// Size of an encoded vote.
pub const VOTE_BYTES: usize = 24;
/// Size of the entry header that precedes the payload.
pub const ENTRY_HEADER_BYTES: usize = 32;

const MEMBERSHIP_VERSION: u16 = 1;
const MEMBERSHIP_VERSION_ROLES: u16 = 2;
const MEMBER_BYTES_MIN: usize = 20;
const ROLE_VOTER: u8 = 0;
const ROLE_REPLICA: u8 = 1;
const ROLE_LEAVING: u8 = 2;
const KIND_BLANK: u8 = 0;
const KIND_PAYLOAD: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

/// Appends an encoded log id to `out`.
pub fn encode_log_id(log_id: &LogId, out: &mut Vec<u8>) {
    out.extend_from_slice(&log_id.leader_id.term.to_le_bytes());
    out.extend_from_slice(&log_id.leader_id.node_id.to_le_bytes());
    out.extend_from_slice(&log_id.index.to_le_bytes());
}

/// Decodes a log id. Fails if `bytes` is truncated or has trailing bytes.
pub fn decode_log_id(bytes: &[u8]) -> Result<LogId, CodecError> {
    let mut fields = FieldReader::new("log id", bytes);
    let log_id = log_id(&mut fields)?;
    fields.end()?;
    Ok(log_id)
}

/// Appends an encoded optional log id to `out`.
pub fn encode_log_id_option(log_id: Option<&LogId>, out: &mut Vec<u8>) {
    out.extend_from_slice(&[u8::from(log_id.is_some()), 0, 0, 0, 0, 0, 0, 0]);
    match log_id {
        Some(log_id) => encode_log_id(log_id, out),
        None => out.extend_from_slice(&[0; LOG_ID_BYTES]),
    }
}

/// Decodes an optional log id. Fails if `bytes` is truncated, invalid or has trailing bytes.
pub fn decode_log_id_option(bytes: &[u8]) -> Result<Option<LogId>, CodecError> {
    let mut fields = FieldReader::new("log id", bytes);
    let log_id = log_id_option(&mut fields)?;
    fields.end()?;
    Ok(log_id)
}

/// Appends an encoded vote to `out`.
pub fn encode_vote(vote: &Vote, out: &mut Vec<u8>) {
    out.extend_from_slice(&vote.leader_id.term.to_le_bytes());
    out.extend_from_slice(&vote.leader_id.node_id.to_le_bytes());
    out.extend_from_slice(&[u8::from(vote.committed), 0, 0, 0, 0, 0, 0, 0]);
}

/// Decodes a vote. Fails if `bytes` is truncated, invalid or has trailing bytes.
pub fn decode_vote(bytes: &[u8]) -> Result<Vote, CodecError> {
    let mut fields = FieldReader::new("vote", bytes);
    let vote = vote(&mut fields)?;
    fields.end()?;
    Ok(vote)
}

/// An encoded entry. Header and payload are separate so that encoding does not copy the payload.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EncodedEntry {
    /// Log id, kind and length of the payload.
    pub header: [u8; ENTRY_HEADER_BYTES],
    /// The bytes that follow the header.
    pub payload: Bytes,
}

impl EncodedEntry {
    /// Total size of header and payload in bytes.
    pub fn bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.payload.len()
    }
}

/// Encodes an entry without copying its payload. Fails with [`CodecError::TooLarge`] if the payload
/// is 4 GiB or larger.
pub fn encode_entry_parts(entry: &Entry) -> Result<EncodedEntry, CodecError> {
    let (kind, payload) = match &entry.payload {
        EntryPayload::Blank => (KIND_BLANK, Bytes::new()),
        EntryPayload::Normal(payload) => (KIND_PAYLOAD, payload.0.clone()),
        EntryPayload::Membership(membership) => {
            let stored = StoredMembership::new(None, membership.clone());
            (KIND_MEMBERSHIP, Bytes::from(encode_membership(&stored)))
        }
    };
    let Ok(length) = u32::try_from(payload.len()) else {
        return Err(CodecError::TooLarge {
            bytes: payload.len(),
        });
    };
    let mut header = [0; ENTRY_HEADER_BYTES];
    header[0..8].copy_from_slice(&entry.log_id.leader_id.term.to_le_bytes());
    header[8..16].copy_from_slice(&entry.log_id.leader_id.node_id.to_le_bytes());
    header[16..24].copy_from_slice(&entry.log_id.index.to_le_bytes());
    header[24] = kind;
    header[28..32].copy_from_slice(&length.to_le_bytes());
    Ok(EncodedEntry { header, payload })
}

/// Appends an encoded entry to `out`. Fails like [`encode_entry_parts`].
pub fn encode_entry(entry: &Entry, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let parts = encode_entry_parts(entry)?;
    out.extend_from_slice(&parts.header);
    out.extend_from_slice(&parts.payload);
    Ok(())
}

/// Decodes an entry, whose payload is a zero-copy slice of `bytes`. Fails if `bytes` is truncated,
/// invalid or has trailing bytes.
// Taken by value because the payload keeps a reference to the buffer.
#[allow(clippy::needless_pass_by_value)]
pub fn decode_entry(bytes: Bytes) -> Result<Entry, CodecError> {
    let mut fields = FieldReader::new("entry", &bytes);
    let log_id = log_id(&mut fields)?;
    let kind = fields.u8()?;
    fields.zeros(3)?;
    let length = fields.count(1)?;
    let body = fields.slice(length)?;
    let payload = match kind {
        KIND_BLANK if length == 0 => EntryPayload::Blank,
        KIND_PAYLOAD => EntryPayload::Normal(Payload(bytes.slice_ref(body))),
        KIND_MEMBERSHIP => {
            let stored = decode_membership(body)?;
            if stored.log_id().is_some() {
                return Err(CodecError::Invalid {
                    what: "entry",
                    offset: ENTRY_HEADER_BYTES,
                });
            }
            EntryPayload::Membership(stored.membership().clone())
        }
        _ => {
            return Err(CodecError::Invalid {
                what: "entry",
                offset: LOG_ID_BYTES,
            });
        }
    };
    fields.end()?;
    Ok(Entry { log_id, payload })
}

/// Decodes only the log id of an encoded entry.
pub(super) fn decode_entry_log_id(bytes: &[u8]) -> Result<LogId, CodecError> {
    log_id(&mut FieldReader::new("entry", bytes))
}

/// Encodes a membership in the lowest version that can represent it.
pub fn encode_membership(stored: &StoredMembership) -> Vec<u8> {
    let mut out = Vec::new();
    let sets = stored.get_joint_config();
    let roles = has_roles(stored.membership());
    let version = if roles {
        MEMBERSHIP_VERSION_ROLES
    } else {
        MEMBERSHIP_VERSION
    };
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&[0; 6]);
    encode_log_id_option(stored.log_id().as_ref(), &mut out);
    push_count(sets.len(), &mut out);
    push_count(stored.nodes().count(), &mut out);
    for set in sets {
        push_count(set.len(), &mut out);
        for id in set {
            out.extend_from_slice(&id.to_le_bytes());
        }
    }
    for (id, member) in stored.nodes() {
        out.extend_from_slice(&id.to_le_bytes());
        let texts = [&member.name, &member.raft_addr, &member.http_addr];
        for text in texts {
            push_count(text.len(), &mut out);
        }
        for text in texts {
            out.extend_from_slice(text.as_bytes());
        }
        if roles {
            out.push(match member.role {
                Role::Voter => ROLE_VOTER,
                Role::Replica => ROLE_REPLICA,
                Role::Leaving => ROLE_LEAVING,
            });
        }
    }
    out
}

fn has_roles(membership: &Membership) -> bool {
    let mut nodes = membership.nodes();
    nodes.any(|(_, member)| member.role != Role::Voter)
}

/// Decodes a membership. Fails if the version is unsupported, or if `bytes` is truncated, invalid
/// or has trailing bytes.
pub fn decode_membership(bytes: &[u8]) -> Result<StoredMembership, CodecError> {
    let mut fields = FieldReader::new("membership", bytes);
    let version = fields.u16()?;
    if ![MEMBERSHIP_VERSION, MEMBERSHIP_VERSION_ROLES].contains(&version) {
        let version = u32::from(version);
        return Err(CodecError::Unsupported {
            what: "membership",
            version,
        });
    }
    fields.zeros(6)?;
    let log_id = log_id_option(&mut fields)?;
    let sets = fields.count(4)?;
    let members = fields.count(MEMBER_BYTES_MIN)?;
    let mut configs = Vec::new();
    for _ in 0..sets {
        configs.push(voter_set(&mut fields)?);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..members {
        let id = fields.u64()?;
        if nodes.last_key_value().is_some_and(|(last, _)| *last >= id) {
            return Err(fields.invalid(8));
        }
        let lengths = [fields.u32()?, fields.u32()?, fields.u32()?];
        let [name, raft_addr, http_addr] = lengths.map(|length| fields.string(length as usize));
        let name = name?;
        let raft_addr = raft_addr?;
        let http_addr = http_addr?;
        let role = if version == MEMBERSHIP_VERSION_ROLES {
            role(&mut fields)?
        } else {
            Role::Voter
        };
        nodes.insert(
            id,
            Member {
                name,
                raft_addr,
                http_addr,
                role,
            },
        );
    }
    let offset = bytes.len() - fields.remaining();
    fields.end()?;
    let invalid = |offset| CodecError::Invalid {
        what: "membership",
        offset,
    };
    if configs.iter().any(BTreeSet::is_empty) {
        return Err(invalid(offset));
    }
    // openraft checks that every voter is a known node.
    let membership = Membership::new(configs, nodes).map_err(|_| invalid(offset))?;
    // The encoding is canonical: version 2 is valid only if version 1 cannot represent the roles.
    if has_roles(&membership) != (version == MEMBERSHIP_VERSION_ROLES) {
        return Err(invalid(0));
    }
    Ok(StoredMembership::new(log_id, membership))
}

fn role(fields: &mut FieldReader<'_>) -> Result<Role, CodecError> {
    match fields.u8()? {
        ROLE_VOTER => Ok(Role::Voter),
        ROLE_REPLICA => Ok(Role::Replica),
        ROLE_LEAVING => Ok(Role::Leaving),
        _ => Err(fields.invalid(1)),
    }
}

fn voter_set(fields: &mut FieldReader<'_>) -> Result<BTreeSet<u64>, CodecError> {
    let mut set = BTreeSet::new();
    for _ in 0..fields.count(8)? {
        let id = fields.u64()?;
        if set.last().is_some_and(|last| *last >= id) {
            return Err(fields.invalid(8));
        }
        set.insert(id);
    }
    Ok(set)
}

pub(super) fn log_id(fields: &mut FieldReader<'_>) -> Result<LogId, CodecError> {
    let leader_id = LeaderId {
        term: fields.u64()?,
        node_id: fields.u64()?,
    };
    Ok(LogId {
        leader_id,
        index: fields.u64()?,
    })
}

pub(super) fn log_id_option(fields: &mut FieldReader<'_>) -> Result<Option<LogId>, CodecError> {
    let present = fields.flag()?;
    fields.zeros(7)?;
    if present {
        return Ok(Some(log_id(fields)?));
    }
    fields.zeros(LOG_ID_BYTES)?;
    Ok(None)
}

pub(super) fn vote(fields: &mut FieldReader<'_>) -> Result<Vote, CodecError> {
    let leader_id = LeaderId {
        term: fields.u64()?,
        node_id: fields.u64()?,
    };
    let committed = fields.flag()?;
    fields.zeros(7)?;
    Ok(Vote {
        leader_id,
        committed,
    })
}

fn push_count(count: usize, out: &mut Vec<u8>) {
    let count = u32::try_from(count).expect("node counts and string lengths fit in a u32");
    out.extend_from_slice(&count.to_le_bytes());
}

#[cfg(test)]
mod tests;
