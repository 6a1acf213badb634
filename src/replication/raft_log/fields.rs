//! A bounds-checked reader of little-endian fields.

/// An encoding or decoding error.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CodecError {
    /// The input ends inside the field at `offset`.
    #[error("{what}: truncated in the field at offset {offset}")]
    Truncated {
        /// Name of the format.
        what: &'static str,
        /// Byte offset of the field.
        offset: usize,
    },
    /// The field at `offset` has a value that the encoder never writes.
    #[error("{what}: invalid value at offset {offset}")]
    Invalid {
        /// Name of the format.
        what: &'static str,
        /// Byte offset of the field.
        offset: usize,
    },
    /// The input was written by a newer version of Wallaby.
    #[error("{what}: version {version} is not supported by this program")]
    Unsupported {
        /// Name of the format.
        what: &'static str,
        /// The version found.
        version: u32,
    },
    /// The entry exceeds the 32-bit length field or the log's entry size limit.
    #[error("an entry of {bytes} bytes is too large")]
    TooLarge {
        /// Size in bytes.
        bytes: usize,
    },
}

/// A cursor over a byte slice.
pub(super) struct FieldReader<'a> {
    what: &'static str,
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> FieldReader<'a> {
    /// Starts at the beginning of `bytes`; `what` names the format in errors.
    pub(super) fn new(what: &'static str, bytes: &'a [u8]) -> Self {
        Self {
            what,
            bytes,
            offset: 0,
        }
    }

    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }

    /// Returns an error for an invalid field of `length` bytes that has just been read.
    pub(super) fn invalid(&self, length: usize) -> CodecError {
        CodecError::Invalid {
            what: self.what,
            offset: self.offset.saturating_sub(length),
        }
    }

    pub(super) fn slice(&mut self, length: usize) -> Result<&'a [u8], CodecError> {
        let rest = self.bytes.get(self.offset..).unwrap_or(&[]);
        let Some(taken) = rest.get(..length) else {
            return Err(CodecError::Truncated {
                what: self.what,
                offset: self.offset,
            });
        };
        self.offset += length;
        Ok(taken)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let mut array = [0; N];
        array.copy_from_slice(self.slice(N)?);
        Ok(array)
    }

    pub(super) fn u8(&mut self) -> Result<u8, CodecError> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    pub(super) fn u16(&mut self) -> Result<u16, CodecError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, CodecError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64, CodecError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    pub(super) fn u128(&mut self) -> Result<u128, CodecError> {
        Ok(u128::from_le_bytes(self.array()?))
    }

    /// Reads a boolean. Values other than 0 and 1 are rejected so that no bit is ignored.
    pub(super) fn flag(&mut self) -> Result<bool, CodecError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(self.invalid(1)),
        }
    }

    /// Reads reserved bytes, which must be zero. A newer format version may give them a meaning.
    pub(super) fn zeros(&mut self, length: usize) -> Result<(), CodecError> {
        if self.slice(length)?.iter().any(|byte| *byte != 0) {
            return Err(self.invalid(length));
        }
        Ok(())
    }

    /// Reads a count of items that each take at least `each_bytes_min` bytes. Rejects a count that
    /// cannot fit in the remaining input, so a corrupt length never causes a large allocation.
    pub(super) fn count(&mut self, each_bytes_min: usize) -> Result<usize, CodecError> {
        let count = self.u32()? as usize;
        if count > self.remaining() / each_bytes_min {
            return Err(self.invalid(4));
        }
        Ok(count)
    }

    pub(super) fn string(&mut self, length: usize) -> Result<String, CodecError> {
        let bytes = self.slice(length)?;
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(self.invalid(length)),
        }
    }

    /// Fails if there are trailing bytes.
    pub(super) fn end(self) -> Result<(), CodecError> {
        if self.remaining() > 0 {
            Err(self.invalid(0))
        } else {
            Ok(())
        }
    }
}
