//! Gives a statement the same time and the same random numbers whenever it runs again.

use std::cell::Cell;
use std::fmt;

use ring::{aead, hmac};
use serde::{Deserialize, Serialize};

/// The source of a transaction's random numbers. Applications make secrets of those, so no client
/// may learn it.
#[derive(Clone, Copy, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct RandomSecret(pub [u8; 32]);

impl fmt::Debug for RandomSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RandomSecret(..)")
    }
}

/// What a statement depends on, apart from its arguments and the database.
#[derive(Clone, Copy)]
pub(crate) struct Inputs {
    pub(crate) secret: RandomSecret,
    pub(crate) transaction: u128,
    /// The number of earlier statements in the transaction.
    pub(crate) step: usize,
    /// Unix time.
    pub(crate) time_us: u64,
}

thread_local! {
    /// The inputs of the running statement, and how often it has asked for random bytes.
    static CURRENT: Cell<Option<(Inputs, u64)>> = const { Cell::new(None) };
}

/// Keeps [`Inputs`] in effect until it is dropped.
pub(crate) struct Applied(());

impl Inputs {
    /// Applies the inputs to the SQL on this thread.
    pub(crate) fn apply(self) -> Applied {
        wallaby_pages::fix_time(Some(self.time_us / 1000));
        CURRENT.set(Some((self, 0)));
        Applied(())
    }
}

impl Drop for Applied {
    fn drop(&mut self) {
        wallaby_pages::fix_time(None);
        CURRENT.set(None);
    }
}

/// Turns zeros into the next random bytes. Returns `false` if no inputs are in effect.
pub(crate) fn randomize(zeros: &mut [u8]) -> bool {
    let Some((inputs, call)) = CURRENT.get() else {
        return false;
    };
    CURRENT.set(Some((inputs, call + 1)));
    let mut key = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &inputs.secret.0));
    // The keys of batons are derived from the same secret and a text, which never has this byte.
    key.update(&[0xff]);
    key.update(&inputs.transaction.to_le_bytes());
    key.update(
        [inputs.step as u64, inputs.time_us, call]
            .map(u64::to_le_bytes)
            .as_flattened(),
    );
    // Encrypting zeros yields the key stream. Each key is used once, so the nonce is constant.
    let nonce = aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]);
    aead::UnboundKey::new(&aead::CHACHA20_POLY1305, key.sign().as_ref())
        .map(aead::LessSafeKey::new)
        .and_then(|key| key.seal_in_place_separate_tag(nonce, aead::Aad::empty(), zeros))
        .is_ok()
}
