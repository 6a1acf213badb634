//! Encryption of objects in the age format (<https://age-encryption.org/v1>).
//!
//! A key file is an age identity file. The first identity encrypts and any of them decrypts, which
//! allows key rotation. A line that is not an age identity is a plain secret, such as a cluster
//! key. It stands for the X25519 identity that HKDF-SHA-256 derives from it with the salt
//! `wallaby archive age identity` and empty info.
//!
//! Version 0.6.0 took the bytes of the file as they are, so a byte order mark turned an identity
//! into a plain secret. Such a file has two *readings*: its text and its bytes. The keys of both
//! decrypt, and [`key_choice`](crate::key_choice) decides which reading encrypts.

use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::{fmt, fs, iter};

use age::secrecy::{ExposeSecret as _, SecretString};
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, pq, x25519};
use bech32::{Bech32, Hrp};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;

use crate::error::Error;

/// The keys of an encrypted archive.
#[derive(Clone)]
pub struct ArchiveKey {
    /// The text's reading, and that of the bytes if it differs. None of them is empty.
    readings: Arc<[Vec<KeyPair>]>,
    /// The reading that encrypts, once the archive has been consulted.
    pub(crate) chosen: Arc<OnceLock<usize>>,
    /// The file that the keys were read from.
    pub(crate) file: Option<Arc<Path>>,
}

struct KeyPair {
    text: SecretString,
    /// Whether the file has a plain secret in place of this identity.
    is_derived: bool,
    identity: Box<dyn age::Identity + Send + Sync>,
    recipient: Box<dyn age::Recipient + Send + Sync>,
}

impl ArchiveKey {
    /// Writes a new age identity to a file that only its owner can read.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if the file exists already or cannot be written, or if the system
    /// provides no random numbers.
    pub fn generate(path: &Path) -> Result<(), Error> {
        let write = || {
            let random = ring::rand::generate(&SystemRandom::new());
            let random = random.map_err(|_| io::Error::other("no random numbers are available"))?;
            let mut options = fs::File::options();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path)?;
            writeln!(file, "{}", encode_identity(&random.expose()))?;
            file.sync_all()
        };
        write().map_err(Error::file(path))
    }

    /// Reads a key file.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if the file cannot be read or does not contain a valid key.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let bytes = fs::read(path).map_err(Error::file(path))?;
        let file = Some(path.into());
        let key = Self::parse(&bytes).map(|key| Self { file, ..key });
        key.ok_or_else(|| {
            let reason = "expected an age identity (AGE-SECRET-KEY-...); create one with \
                          `wallaby archive keygen FILE`";
            Error::file(path)(io::Error::new(io::ErrorKind::InvalidData, reason))
        })
    }

    /// Parses the content of a key file.
    #[must_use]
    pub fn parse(file: &[u8]) -> Option<Self> {
        let text = wallaby_text::read_limited(file, FILE_BYTES_MAX).ok();
        let text = text.as_ref().map(String::as_bytes);
        let versions = text.into_iter().chain((text != Some(file)).then_some(file));
        let readings = versions.filter_map(|content| parse_lines(content.trim_ascii()));
        let key = Self {
            readings: readings.collect(),
            chosen: Arc::default(),
            file: None,
        };
        if key.readings.len() == 1 && key.is_identity() {
            key.chosen.get_or_init(|| 0);
        }
        (!key.readings.is_empty()).then_some(key)
    }

    /// The secret age identities, in the form that `age --identity` reads.
    pub fn identities(&self) -> impl Iterator<Item = &str> {
        let pairs = self.readings.iter().flatten();
        pairs.map(|pair| pair.text.expose_secret())
    }

    /// Whether the key that encrypts is in the file as an age identity.
    pub(crate) fn is_identity(&self) -> bool {
        !self.pairs()[0].is_derived
    }

    pub(crate) fn has_derived_pair(&self) -> bool {
        self.readings.iter().flatten().any(|pair| pair.is_derived)
    }

    /// A key for each reading of the file.
    pub(crate) fn each_reading(&self) -> impl Iterator<Item = Self> {
        self.readings.iter().map(|pairs| {
            let texts = Vec::from_iter(pairs.iter().map(|pair| pair.text.expose_secret()));
            Self::parse(texts.join("\n").as_bytes()).expect("these identities were parsed before")
        })
    }

    fn pairs(&self) -> &[KeyPair] {
        &self.readings[self.chosen.get().copied().unwrap_or(0)]
    }

    /// Numbers that tell the keys apart without revealing them.
    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = u32> {
        self.pairs().iter().filter_map(|pair| {
            let identity = pair.text.expose_secret();
            let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
            digest
                .as_ref()
                .first_chunk()
                .copied()
                .map(u32::from_le_bytes)
        })
    }

    pub(crate) fn encrypt<W: Write>(&self, out: W) -> io::Result<StreamWriter<W>> {
        let recipient: &dyn age::Recipient = &*self.pairs()[0].recipient;
        let encryptor = Encryptor::with_recipients(iter::once(recipient));
        encryptor.map_err(io::Error::other)?.wrap_output(out)
    }
}

/// Parses one reading of a key file, without the white space around it.
fn parse_lines(file: &[u8]) -> Option<Vec<KeyPair>> {
    let mut lines: Vec<&[u8]> = (file.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii))
        .filter(|line| !line.is_empty() && !line.starts_with(b"#"))
        .collect();
    // A public key is not secret, so it must not pass as a plain secret.
    let is_age = |line: &[u8]| line.starts_with(b"AGE-") || line.starts_with(b"age1");
    if !lines.iter().any(|line| is_age(line)) {
        lines = vec![file];
    }
    let mut pairs = Vec::new();
    for line in lines {
        if is_age(line) {
            pairs.push(KeyPair::parse(str::from_utf8(line).ok()?)?);
        } else if line.len() >= SECRET_BYTES_MIN {
            let secret = Salt::new(HKDF_SHA256, DERIVATION_SALT).extract(line);
            let mut derived = [0; 32];
            secret
                .expand(&[], HKDF_SHA256)
                .ok()?
                .fill(&mut derived)
                .ok()?;
            pairs.push(KeyPair {
                is_derived: true,
                ..KeyPair::parse(&encode_identity(&derived))?
            });
        } else {
            return None;
        }
    }
    Some(pairs)
}

impl KeyPair {
    fn parse(text: &str) -> Option<Self> {
        if let Ok(identity) = text.parse::<x25519::Identity>() {
            return Some(Self {
                text: text.into(),
                is_derived: false,
                recipient: Box::new(identity.to_public()),
                identity: Box::new(identity),
            });
        }
        let identity = text.parse::<pq::Identity>().ok()?;
        Some(Self {
            text: text.into(),
            is_derived: false,
            recipient: Box::new(identity.to_public()),
            identity: Box::new(identity),
        })
    }
}

impl fmt::Debug for ArchiveKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ArchiveKey(hidden)")
    }
}

fn encode_identity(secret: &[u8; 32]) -> String {
    let prefix = Hrp::parse_unchecked("age-secret-key-");
    bech32::encode_upper::<Bech32>(prefix, secret).expect("32 bytes are within Bech32's limit")
}

/// Returns a reader of an object's plaintext. `object` appears in errors.
pub(crate) fn decrypt<'a>(
    key: Option<&ArchiveKey>,
    mut stored: impl BufRead + 'a,
    object: &str,
) -> Result<Box<dyn Read + 'a>, Error> {
    let failed = |error| Error::reading(object, error);
    let mismatch = |what: &str| Error::Key {
        object: object.to_owned(),
        what: what.to_owned(),
    };
    let mut magic = [0; 8];
    stored.read_exact(&mut magic).map_err(failed)?;
    let stored = io::Cursor::new(magic).chain(stored);
    match (key, magic) {
        (None, AGE_MAGIC) => Err(mismatch(KEY_MISSING)),
        (None, _) => Ok(Box::new(stored)),
        (Some(key), AGE_MAGIC) => {
            let identities = key
                .readings
                .iter()
                .flatten()
                .map(|pair| &*pair.identity as _);
            match Decryptor::new_buffered(stored)
                .and_then(|decryptor| decryptor.decrypt(identities))
            {
                Ok(reader) => Ok(Box::new(reader)),
                Err(DecryptError::NoMatchingKeys) => Err(mismatch(KEY_WRONG)),
                Err(DecryptError::Io(error)) => Err(failed(error)),
                Err(error) => Err(Error::corrupt(object, &error)),
            }
        }
        (Some(_), _) => Err(mismatch(KEY_UNEXPECTED)),
    }
}

const AGE_MAGIC: [u8; 8] = *b"age-encr";
const DERIVATION_SALT: &[u8] = b"wallaby archive age identity";
const FILE_BYTES_MAX: u64 = 1 << 20;
const SECRET_BYTES_MIN: usize = 32;
const KEY_MISSING: &str = "the object is encrypted; pass its key file with --archive-key";
const KEY_WRONG: &str = "the object was encrypted with a different key, or is corrupt; check \
    that the key file still has all earlier keys";
const KEY_UNEXPECTED: &str = "a key was given, but the object is not encrypted, or is corrupt";
