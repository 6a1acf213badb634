//! How control messages between nodes are encoded: by bincode, with a limit on their bytes.

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The kinds of requests and streams; what each carries is in `peers/wire`,
/// and of `CALLS` in `node/under_way`.
pub(crate) mod kind {
    pub(crate) const VOTE: u8 = 1;
    pub(crate) const PRE_VOTE: u8 = 2;
    pub(crate) const TRANSFER: u8 = 3;
    pub(crate) const HEARTBEAT: u8 = 4;
    pub(crate) const APPEND: u8 = 5;
    pub(crate) const SNAPSHOT: u8 = 6;
    pub(crate) const LEADER_CALL: u8 = 7;
    pub(crate) const GREETING: u8 = 8;
    pub(crate) const JOIN: u8 = 9;
    pub(crate) const ADOPT: u8 = 10;
    pub(crate) const LOAD: u8 = 13;
    pub(crate) const RELAY: u8 = 14;
    pub(crate) const PAGES: u8 = 20;
    pub(crate) const PROGRESS: u8 = 21;
    pub(crate) const CALLS: u8 = 22;
    pub(crate) const FOREIGN_KEYS: u8 = 24;
}

/// Encodes a message.
pub(crate) fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, CONFIG)
        .expect("control messages have no unsupported types and fit the limit")
}

/// Encodes a message if it has no more bytes than this; what is longer is not looked at further.
pub(crate) fn encode_within<T: Serialize>(message: &T, bytes_max: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; bytes_max];
    let length = bincode::serde::encode_into_slice(message, &mut bytes, CONFIG).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

/// Decodes a message; anything left over is damage.
///
/// bincode makes room for a text before it looks whether the message is as long as the text is said
/// to be; only the limit holds it back. So a short message has a low one.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let decoded = if bytes.len() <= SHORT_BYTES {
        let config = CONFIG.with_limit::<{ SHORT_BYTES * WIDEST }>();
        bincode::serde::decode_from_slice(bytes, config)
    } else if bytes.len() <= MEDIUM_BYTES {
        let config = CONFIG.with_limit::<{ MEDIUM_BYTES * WIDEST }>();
        bincode::serde::decode_from_slice(bytes, config)
    } else {
        bincode::serde::decode_from_slice(bytes, CONFIG)
    };
    match decoded {
        Ok((message, length)) if length == bytes.len() => Ok(message),
        Ok(_) => Err("bytes are left over after a control message".to_owned()),
        Err(error) => Err(format!("unreadable control message: {error}")),
    }
}

/// Forwarded requests and their answers are the largest; a frame has the same cap.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Most messages are not longer than this.
const SHORT_BYTES: usize = 64 << 10;
const MEDIUM_BYTES: usize = 2 << 20;

/// Against the limit every number counts with its full width, of which it may take one byte.
const WIDEST: usize = 16;

const CONFIG: Configuration<LittleEndian, Varint, Limit<MESSAGE_BYTES_MAX>> =
    bincode::config::standard().with_limit::<MESSAGE_BYTES_MAX>();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_a_short_message_leaves_room_for_numbers_of_any_width() {
        let widest = vec![1_u128; SHORT_BYTES - 3];
        let bytes = encode(&widest);
        assert_eq!(bytes.len(), SHORT_BYTES);
        assert_eq!(decode::<Vec<u128>>(&bytes), Ok(widest));
    }
}
