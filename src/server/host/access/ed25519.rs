//! Lets `jsonwebtoken` use Ed25519 from `ring`. Its own providers need a second cryptography
//! library.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result as JwtResult};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

/// Both kinds of key hold the seed, because every node that verifies tokens also issues them.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, key| Ok(Box::new(KeyPair::new(key.as_bytes())?)),
    verifier_factory: |_, key| Ok(Box::new(KeyPair::new(key.try_get_as_bytes()?)?)),
    key_utils: KeyUtils::new_unimplemented(),
};

pub(super) fn keys(seed: &[u8; 32]) -> (EncodingKey, DecodingKey) {
    // Installing the provider a second time fails, which is harmless.
    let _ = PROVIDER.install_default();
    (
        EncodingKey::from_ed_der(seed),
        DecodingKey::from_ed_der(seed),
    )
}

struct KeyPair(Ed25519KeyPair);

impl KeyPair {
    fn new(seed: &[u8]) -> JwtResult<Self> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed);
        Ok(Self(pair.map_err(|_| ErrorKind::InvalidKeyFormat)?))
    }
}

impl Signer<Vec<u8>> for KeyPair {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(self.0.sign(message).as_ref().to_vec())
    }
}

impl Verifier<Vec<u8>> for KeyPair {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        let key = UnparsedPublicKey::new(&ED25519, self.0.public_key());
        key.verify(message, signature).map_err(|_| Error::new())
    }
}

impl JwtSigner for KeyPair {
    fn algorithm(&self) -> Algorithm {
        Algorithm::EdDSA
    }
}

impl JwtVerifier for KeyPair {
    fn algorithm(&self) -> Algorithm {
        Algorithm::EdDSA
    }
}
