//! Decryption of objects that were written before Wallaby adopted age.
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | 89 57 41 4c 53 45 0a 1a |
//! | 8 | 4 | version | 1, little-endian |
//! | 12 | 32 | salt | random |
//! | 44 | | chunks | 64 KiB each except the last, each followed by a 16-byte tag |
//!
//! Chunks are encrypted with AES-256-GCM. The key is HKDF-SHA-256 of the secret, with the salt and
//! the info `wallaby archive <object name>`. The nonce is the chunk number in 11 big-endian bytes,
//! followed by a byte that is 1 for the last chunk.

use std::io::{self, BufRead, Cursor, Read};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

/// Reads the plaintext of an object.
pub(crate) struct LegacyReader<R> {
    stored: R,
    key: LessSafeKey,
    next_chunk: u64,
    chunk: Cursor<Vec<u8>>,
    is_last: bool,
}

impl<R: BufRead> LegacyReader<R> {
    /// Decrypts the first chunk, so a wrong secret fails here, with `InvalidData`.
    pub(crate) fn new(mut stored: R, secret: &[u8], name: &str) -> io::Result<Self> {
        let mut header = [0; 44];
        stored.read_exact(&mut header)?;
        let secret = Salt::new(HKDF_SHA256, &header[12..]).extract(secret);
        let info = [b"wallaby archive ", name.as_bytes()];
        let key = secret.expand(&info, &AES_256_GCM);
        let key = UnboundKey::from(key.expect("HKDF-SHA-256 can produce 32 bytes"));
        let mut reader = Self {
            stored,
            key: LessSafeKey::new(key),
            next_chunk: 0,
            chunk: Cursor::default(),
            is_last: false,
        };
        reader.decrypt_chunk()?;
        Ok(reader)
    }

    fn decrypt_chunk(&mut self) -> io::Result<()> {
        let mut chunk = Vec::new();
        let mut stored = (&mut self.stored).take(STORED_CHUNK_BYTES);
        stored.read_to_end(&mut chunk)?;
        self.is_last = self.stored.fill_buf()?.is_empty();
        let mut nonce = [0; NONCE_LEN];
        nonce[3..11].copy_from_slice(&self.next_chunk.to_be_bytes());
        nonce[11] = u8::from(self.is_last);
        self.next_chunk += 1;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let plaintext = self.key.open_in_place(nonce, Aad::empty(), &mut chunk);
        let invalid = |_| io::Error::new(io::ErrorKind::InvalidData, "decryption failed");
        let length = plaintext.map_err(invalid)?.len();
        chunk.truncate(length);
        self.chunk = Cursor::new(chunk);
        Ok(())
    }
}

impl<R: BufRead> Read for LegacyReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.chunk.fill_buf()?.is_empty() && !self.is_last {
            self.decrypt_chunk()?;
        }
        self.chunk.read(into)
    }
}

pub(crate) const MAGIC: [u8; 8] = *b"\x89WALSE\n\x1a";
const STORED_CHUNK_BYTES: u64 = (64 << 10) + 16;
