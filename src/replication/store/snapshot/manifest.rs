//! The snapshot manifest: the log position, membership, settings, size and hash of a snapshot.
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | `8E 57 4C 42 53 4E 0A 1A` |
//! | 8 | 4 | version | 2 |
//! | 12 | 4 | page size | bytes |
//! | 16 | 4 | page count | |
//! | 20 | 4 | membership length | bytes, at most 1 MiB |
//! | 24 | 24 | applied | term, node and index of the last entry included in the pages |
//! | 48 | 24 | data | last accepted data entry; all zero if none |
//! | 72 | 16 | hash | database hash |
//! | 88 | n | membership | encoded as in the log |
//! | 88+n | s | settings | see [`Settings`] and [`VersionVector`] |
//! | 88+n+s | 4 | CRC-32 | of all preceding bytes |
//!
//! Integers are little-endian. The manifest has both `applied` and `data` because a node that
//! starts from a snapshot must make the same fence decisions as a node that applied every entry.

use bytes::Buf as _;
use wallaby_raft_log::StoredMembership;
use wallaby_raft_log::codec::{CodecError, decode_membership, encode_membership};
use wallaby_wal::{
    DatabaseHash, PageCount, PageSize, Position, Settings, SettingsError, VersionVector,
};

/// Describes a snapshot, both on the wire and in the spool file.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// The last entry that the snapshot includes.
    pub applied: Position,
    /// The last accepted data entry.
    pub data: Option<Position>,
    /// The membership at `applied`.
    pub membership: StoredMembership,
    /// The settings at `applied`.
    pub settings: Settings,
    /// The leaders that have made the commits.
    pub version_vector: VersionVector,
    /// The page size of the database.
    pub page_size: PageSize,
    /// The number of pages in the database.
    pub page_count: PageCount,
    /// The database hash, which covers all pages.
    pub hash: DatabaseHash,
}

/// Why a snapshot manifest could not be decoded.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ManifestError {
    /// The input is too short or does not start with the magic bytes.
    #[error("not a snapshot manifest")]
    BadMagic,
    /// The CRC-32 does not match the content.
    #[error("checksum mismatch in the snapshot manifest")]
    ChecksumMismatch,
    /// The page size is not one that SQLite supports.
    #[error("invalid page size in the snapshot manifest")]
    InvalidPageSize,
    /// The membership could not be decoded.
    #[error(transparent)]
    Membership(#[from] CodecError),
    /// The membership length field does not match the size of the input.
    #[error("invalid membership length in the snapshot manifest")]
    MembershipLength,
    /// The applied position is zero.
    #[error("snapshot manifest has no applied entry")]
    NoAppliedEntry,
    /// The page count is zero.
    #[error("snapshot manifest has no pages")]
    NoPages,
    /// The settings could not be decoded.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The manifest has another format version.
    #[error("unsupported snapshot version {0}; expected {VERSION}")]
    UnsupportedVersion(u32),
}

impl Manifest {
    /// Encodes the manifest in the format described in the module documentation.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let membership = encode_membership(&self.membership);
        let mut bytes = Vec::with_capacity(HEAD_BYTES + membership.len() + 4);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.page_size.bytes().to_le_bytes());
        bytes.extend_from_slice(&self.page_count.0.to_le_bytes());
        let membership_bytes = u32::try_from(membership.len()).expect("memberships are small");
        bytes.extend_from_slice(&membership_bytes.to_le_bytes());
        encode_position(&mut bytes, Some(self.applied));
        encode_position(&mut bytes, self.data);
        bytes.extend_from_slice(&self.hash.0.to_le_bytes());
        bytes.extend_from_slice(&membership);
        bytes.extend(self.settings.encode());
        bytes.extend(self.version_vector.encode());
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    ///
    /// [`ManifestError`] if the bytes are truncated, corrupt or of an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        if bytes.len() < HEAD_BYTES + 4 || bytes[..8] != MAGIC {
            return Err(ManifestError::BadMagic);
        }
        let mut fields = &bytes[8..];
        let version = fields.get_u32_le();
        if version != VERSION {
            return Err(ManifestError::UnsupportedVersion(version));
        }
        let (body, crc) = bytes.split_at(bytes.len() - 4);
        if crc32fast::hash(body).to_le_bytes() != crc {
            return Err(ManifestError::ChecksumMismatch);
        }
        let page_bytes = fields.get_u32_le();
        let page_count = fields.get_u32_le();
        let (membership, settings) = body[HEAD_BYTES..]
            .split_at_checked(fields.get_u32_le() as usize)
            .ok_or(ManifestError::MembershipLength)?;
        let membership = decode_membership(membership)?;
        Ok(Self {
            applied: decode_position(&mut fields).ok_or(ManifestError::NoAppliedEntry)?,
            data: decode_position(&mut fields),
            membership,
            settings: Settings::decode(settings)?,
            version_vector: VersionVector::decode(settings)?,
            page_size: PageSize::new(page_bytes).ok_or(ManifestError::InvalidPageSize)?,
            page_count: match page_count {
                0 => return Err(ManifestError::NoPages),
                count => PageCount(count),
            },
            hash: DatabaseHash(fields.get_u128_le()),
        })
    }
}

fn encode_position(bytes: &mut Vec<u8>, position: Option<Position>) {
    let position = position.unwrap_or(Position {
        term: 0,
        node: 0,
        index: 0,
    });
    bytes.extend_from_slice(&position.term.to_le_bytes());
    bytes.extend_from_slice(&position.node.to_le_bytes());
    bytes.extend_from_slice(&position.index.to_le_bytes());
}

/// Raft IDs are never zero, so a zero node ID encodes `None`.
fn decode_position(fields: &mut &[u8]) -> Option<Position> {
    let [term, node, index] = [(); 3].map(|()| fields.get_u64_le());
    (node != 0).then_some(Position { term, node, index })
}

const MAGIC: [u8; 8] = [0x8e, b'W', b'L', b'B', b'S', b'N', b'\n', 0x1a];
const VERSION: u32 = 2;
const HEAD_BYTES: usize = 88;

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Manifest {
        Manifest {
            applied: Position {
                term: 2,
                node: 3,
                index: 4,
            },
            data: Some(Position {
                term: 1,
                node: 3,
                index: 2,
            }),
            membership: StoredMembership::default(),
            settings: Settings::genesis(wallaby_wal::ClusterId(5), true),
            version_vector: VersionVector::default(),
            page_size: PageSize::DEFAULT,
            page_count: PageCount(9),
            hash: DatabaseHash(77),
        }
    }

    #[test]
    fn manifest_round_trips() {
        assert_eq!(Manifest::decode(&example().encode()), Ok(example()));
        let mut without_data = example();
        without_data.data = None;
        assert_eq!(Manifest::decode(&without_data.encode()), Ok(without_data));
    }

    #[test]
    fn truncation_and_bit_flips_are_rejected() {
        let bytes = example().encode();
        for length in 0..bytes.len() {
            assert!(Manifest::decode(&bytes[..length]).is_err());
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&corrupted).is_err(), "bit {bit}");
        }
    }
}
