//! The encoding of control messages between nodes: bincode with a size limit.

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes a message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, CONFIG)
        .expect("control messages have no unsupported types and fit the limit")
}

/// Encodes a message, or returns `None` as soon as it exceeds `bytes_max`.
pub fn encode_within<T: Serialize>(message: &T, bytes_max: usize) -> Option<Vec<u8>> {
    // Most messages are short, and clearing the whole buffer would take longer than encoding them.
    [bytes_max.min(512), bytes_max]
        .into_iter()
        .find_map(|capacity| {
            let mut bytes = vec![0; capacity];
            let length = bincode::serde::encode_into_slice(message, &mut bytes, CONFIG).ok()?;
            bytes.truncate(length);
            Some(bytes)
        })
}

/// Why a control message could not be decoded.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum DecodeError {
    /// The input continues after a complete message.
    #[error("trailing bytes after a control message")]
    TrailingBytes,
    /// bincode rejected the input, for the given reason.
    #[error("malformed control message: {0}")]
    Malformed(String),
}

/// Decodes a message, which must use all of `bytes`.
///
/// bincode allocates a string before it checks that the input is as long as the length prefix
/// claims, and only the configured limit bounds that allocation. Short messages are therefore
/// decoded with a low limit.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let decoded = if bytes.len() <= SHORT_BYTES {
        let config = CONFIG.with_limit::<{ SHORT_BYTES * WIDEST }>();
        bincode::serde::decode_from_slice(bytes, config)
    } else if bytes.len() <= MEDIUM_BYTES {
        let config = CONFIG.with_limit::<{ MEDIUM_BYTES * WIDEST }>();
        bincode::serde::decode_from_slice(bytes, config)
    } else {
        bincode::serde::decode_from_slice(bytes, CONFIG)
    };
    complete(bytes, decoded)
}

fn complete<T>(
    bytes: &[u8],
    decoded: Result<(T, usize), bincode::error::DecodeError>,
) -> Result<T, DecodeError> {
    match decoded {
        Ok((message, length)) if length == bytes.len() => Ok(message),
        Ok(_) => Err(DecodeError::TrailingBytes),
        Err(error) => Err(DecodeError::Malformed(error.to_string())),
    }
}

/// Forwarded requests and their replies are the largest messages. Frames have the same limit.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Most messages are at most this long.
const SHORT_BYTES: usize = 64 << 10;
const MEDIUM_BYTES: usize = 2 << 20;

/// bincode counts each integer at its full width against the limit, although a varint may take only
/// one byte. The widest integer has 16 bytes.
const WIDEST: usize = 16;

const CONFIG: Configuration<LittleEndian, Varint, Limit<MESSAGE_BYTES_MAX>> =
    bincode::config::standard().with_limit::<MESSAGE_BYTES_MAX>();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_message_limit_allows_widest_integers() {
        let widest = vec![1_u128; SHORT_BYTES - 3];
        let bytes = encode(&widest);
        assert_eq!(bytes.len(), SHORT_BYTES);
        assert_eq!(decode::<Vec<u128>>(&bytes), Ok(widest));
    }
}
