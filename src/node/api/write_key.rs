//! By what a write is known when it is sent again.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::caller::Credentials;

/// What a write is known by when it is sent again.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct WriteKey {
    /// Of the client's name for the write, or drawn.
    pub(crate) id: u128,
    /// Of what is asked for; 0: the id was drawn for this write alone.
    pub(crate) content: u64,
}

impl WriteKey {
    /// The key of a write that its client calls `name`, and which asks for `content`. Callers have
    /// names of their own.
    #[must_use]
    pub fn new(caller: Option<&Credentials>, name: &[u8], content: &[&[u8]]) -> Self {
        let caller = caller.map_or("", |caller| &caller.username);
        let mut asked = Xxh3::new();
        content.iter().for_each(|part| asked.update(part));
        Self {
            id: xxh3_128(&[caller.as_bytes(), &[0], name].concat()),
            content: asked.digest().max(1),
        }
    }

    /// Whether a node drew it by itself.
    pub(crate) fn is_drawn(self) -> bool {
        self.content == 0
    }

    /// Whether it was drawn for a write that is traced. Every node can tell, because the entry of a
    /// group has the keys of its writes.
    pub(crate) fn is_traced(self) -> bool {
        self.is_drawn() && self.id >> TRACED_SHIFT == TRACED
    }
}

/// Draws keys that nobody else draws.
pub(crate) struct WriteKeys {
    start: u64,
    next: AtomicU64,
}

impl WriteKeys {
    /// From two random numbers.
    pub(crate) fn new(start: u64, next: u64) -> Self {
        Self {
            start,
            next: AtomicU64::new(next),
        }
    }

    /// A key for a write, which may be one that is traced.
    pub(crate) fn draw(&self, is_traced: bool) -> WriteKey {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        let id = (u128::from(self.start) << 64) | u128::from(next);
        let marked = (TRACED << TRACED_SHIFT) | (id & ((1 << TRACED_SHIFT) - 1));
        WriteKey {
            id: if is_traced { marked } else { id },
            content: 0,
        }
    }
}

/// What the keys of traced writes begin with; the other 96 bits are as before. In one of four
/// thousand million processes all keys begin so, and then all of its writes are traced.
const TRACED: u128 = 0x7472_6163;
const TRACED_SHIFT: u32 = 96;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_say_whether_their_writes_are_traced() {
        let keys = WriteKeys::new(u64::MAX, u64::MAX);
        let drawn = [true, false, true].map(|is_traced| keys.draw(is_traced));
        assert_eq!(drawn.map(WriteKey::is_traced), [true, false, true]);
        assert!(drawn.iter().all(|key| key.is_drawn()) && drawn[0] != drawn[2]);
        let given = WriteKey {
            content: 1,
            ..drawn[0]
        };
        assert!(!given.is_traced());
    }
}
