//! Unsigned LEB128 variable-length integers (varints).
//!
//! Each byte holds 7 bits, least significant first, and has bit 7 set if another byte follows. Only
//! the shortest encoding is valid, so every number has exactly one representation.

/// Why a varint cannot be decoded.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum VarintError {
    /// The input ends inside the varint.
    #[error("truncated varint")]
    Truncated,
    /// The varint is not in its shortest encoding.
    #[error("overlong varint")]
    Overlong,
    /// The value exceeds 32 bits, or the encoding exceeds the field's length limit.
    #[error("varint is too large")]
    Overflow,
}

pub(super) fn put(bytes: &mut Vec<u8>, mut number: u32) {
    while number >= 0x80 {
        bytes.push(0x80 | low_bits(number));
        number >>= 7;
    }
    bytes.push(low_bits(number));
}

fn low_bits(number: u32) -> u8 {
    u8::try_from(number & 0x7f).expect("7 bits fit in a byte")
}

/// Consumes a varint of at most `bytes_max` bytes from the front of `bytes`.
pub(super) fn take(bytes: &mut &[u8], bytes_max: u32) -> Result<u32, VarintError> {
    let mut number = 0;
    for at in 0..bytes_max {
        let (first, rest) = bytes.split_first().ok_or(VarintError::Truncated)?;
        *bytes = rest;
        let bits = u32::from(first & 0x7f);
        let shift = 7 * at;
        if bits.leading_zeros() < shift {
            return Err(VarintError::Overflow);
        }
        number |= bits << shift;
        if first & 0x80 == 0 {
            let is_padded = *first == 0 && at > 0;
            return if is_padded {
                Err(VarintError::Overlong)
            } else {
                Ok(number)
            };
        }
    }
    Err(VarintError::Overflow)
}

/// The maximum encoded length of a `u32`.
pub(super) const BYTES_MAX: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_invalid_encodings() {
        for number in [0, 1, 0x7f, 0x80, 0x3fff, 0x4000, 1 << 21, 1 << 28, u32::MAX] {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            assert_eq!(take(&mut &bytes[..], BYTES_MAX), Ok(number));
            let needed = u32::try_from(bytes.len()).unwrap();
            assert!(take(&mut &bytes[..], needed - 1).is_err());
            assert_eq!(
                take(&mut &bytes[..bytes.len() - 1], BYTES_MAX),
                Err(VarintError::Truncated)
            );
            if let Some(last) = bytes.last_mut() {
                *last |= 0x80;
            }
            bytes.push(0);
            assert!(take(&mut &bytes[..], BYTES_MAX).is_err());
        }
        let too_large = [0xff, 0xff, 0xff, 0xff, 0x10];
        assert_eq!(
            take(&mut &too_large[..], BYTES_MAX),
            Err(VarintError::Overflow)
        );
    }
}
