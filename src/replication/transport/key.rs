//! The cluster key: the secret shared by all nodes of a cluster.
//!
//! Text form, one line: `wallaby-key-1-` followed by 48 characters of base64url (RFC 4648 section
//! 5) without padding, which are these 36 bytes:
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 32 | key | random |
//! | 32 | 4 | checksum | CRC-32 of `wallaby-key-1-` and the key, little-endian |
//!
//! The checksum distinguishes a mistyped key from a wrong key. The parser ignores surrounding
//! whitespace and rejects any other deviation.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hkdf;

use super::error::TransportError;

/// The reason a cluster key cannot be generated or parsed. Messages never include the key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum KeyError {
    /// The operating system's random number generator failed.
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
    /// The text lacks the `wallaby-key-` prefix.
    #[error("the text does not begin with `{PREFIX}`")]
    MissingPrefix,
    /// The text ends before the key bytes.
    #[error("the text ends before the key bytes")]
    Truncated,
    /// The format version is not 1.
    #[error("unsupported key version; this program reads version 1")]
    UnsupportedVersion,
    /// The base64url part has this length instead of 48.
    #[error("expected {CODE_CHARACTERS} characters after the prefix, found {0}")]
    WrongLength(usize),
    /// The key contains a character outside the base64url alphabet.
    #[error("invalid base64url character")]
    InvalidEncoding,
    /// The checksum does not match the key bytes.
    #[error("checksum mismatch; check the key for typos")]
    ChecksumMismatch,
}

/// The secret from which every node derives the cluster's certificate authority.
#[derive(Clone, Eq, PartialEq)]
pub struct ClusterKey([u8; KEY_BYTES]);

impl ClusterKey {
    /// Generates a key from the operating system's random number generator.
    ///
    /// # Errors
    /// [`TransportError::Key`] if the generator fails.
    pub fn generate() -> Result<Self, TransportError> {
        let mut key = [0; KEY_BYTES];
        getrandom::fill(&mut key).map_err(|error| TransportError::Key(KeyError::Random(error)))?;
        Ok(Self(key))
    }

    /// Parses the text form.
    ///
    /// # Errors
    /// [`TransportError::Key`] if the text is not a valid key.
    pub fn parse(text: &str) -> Result<Self, TransportError> {
        Self::decode(text).map_err(TransportError::Key)
    }

    fn decode(text: &str) -> Result<Self, KeyError> {
        let text = text.trim();
        let rest = text.strip_prefix(PREFIX).ok_or(KeyError::MissingPrefix)?;
        let (version, code) = rest.split_once('-').ok_or(KeyError::Truncated)?;
        if version != VERSION {
            return Err(KeyError::UnsupportedVersion);
        }
        if code.len() != CODE_CHARACTERS {
            return Err(KeyError::WrongLength(code.len()));
        }
        let bytes = URL_SAFE_NO_PAD
            .decode(code)
            .map_err(|_| KeyError::InvalidEncoding)?;
        let (Some(key), Some(checksum)) = (
            bytes.first_chunk::<KEY_BYTES>(),
            bytes.last_chunk::<CHECKSUM_BYTES>(),
        ) else {
            return Err(KeyError::Truncated);
        };
        if u32::from_le_bytes(*checksum) != checksum_of(key) {
            return Err(KeyError::ChecksumMismatch);
        }
        Ok(Self(*key))
    }

    /// Returns the text form. It contains the secret, so store it only in a file with mode 0600.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut bytes = self.0.to_vec();
        bytes.extend_from_slice(&checksum_of(&self.0).to_le_bytes());
        format!("{PREFIX}{VERSION}-{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Reads a key file. Access by group or others causes only a warning, because some ways of
    /// mounting secrets into containers cannot restrict the mode.
    ///
    /// # Errors
    /// [`TransportError::KeyFileIo`] if the file cannot be read, and
    /// [`TransportError::InvalidKeyFile`] if it does not contain a valid key.
    pub fn read(path: &Path) -> Result<Self, TransportError> {
        let failed = |error: &std::io::Error| TransportError::KeyFileIo {
            action: "read",
            file: path.to_owned(),
            reason: error.to_string(),
        };
        let file = File::open(path).map_err(|error| failed(&error))?;
        let metadata = file.metadata().map_err(|error| failed(&error))?;
        if metadata.permissions().mode() & 0o077 != 0 {
            let path = path.display();
            tracing::warn!(%path, "other users can access the cluster key; set its mode to 0600");
        }
        let text = wallaby_text::read_limited(file, FILE_BYTES_MAX);
        let text = text.map_err(|error| failed(&error))?;
        Self::decode(&text).map_err(|reason| TransportError::InvalidKeyFile {
            file: path.to_owned(),
            reason,
        })
    }

    /// Creates a key file with mode 0600 and syncs it. Never overwrites an existing file, which
    /// could hold the key of a running cluster.
    ///
    /// # Errors
    /// [`TransportError::KeyFileIo`] if the file exists or cannot be written.
    pub fn write_new(&self, path: &Path) -> Result<(), TransportError> {
        let write = || {
            let mut file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path)?;
            file.write_all(self.to_text().as_bytes())?;
            file.write_all(b"\n")?;
            file.sync_all()
        };
        write().map_err(|error| TransportError::KeyFileIo {
            action: "write",
            file: path.to_owned(),
            reason: error.to_string(),
        })
    }

    /// Derives a 32-byte secret that is specific to `purpose`.
    pub(super) fn derive(&self, purpose: &[&[u8]]) -> [u8; 32] {
        derive(&self.0, purpose)
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(hidden)")
    }
}

/// HKDF (RFC 5869) with SHA-256.
pub(super) fn derive(secret: &[u8], purpose: &[&[u8]]) -> [u8; 32] {
    let mut derived = [0; 32];
    hkdf::Salt::new(hkdf::HKDF_SHA256, b"wallaby cluster key 1")
        .extract(secret)
        .expand(purpose, hkdf::HKDF_SHA256)
        .and_then(|material| material.fill(&mut derived))
        .expect("one round of HKDF-SHA256 yields 32 bytes");
    derived
}

fn checksum_of(key: &[u8; KEY_BYTES]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(PREFIX.as_bytes());
    hasher.update(VERSION.as_bytes());
    hasher.update(b"-");
    hasher.update(key);
    hasher.finalize()
}

const PREFIX: &str = "wallaby-key-";
const VERSION: &str = "1";
const KEY_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 4;
/// 36 bytes at 6 bits per character.
const CODE_CHARACTERS: usize = (KEY_BYTES + CHECKSUM_BYTES) * 8 / 6;
/// Read limit: ample for a key and whitespace, but small in case the wrong file is given.
const FILE_BYTES_MAX: u64 = 4096;
