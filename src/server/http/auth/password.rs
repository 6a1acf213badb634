//! Password hashes: argon2id in PHC text form, `$argon2id$v=19$m=...,t=...,p=...$salt$hash`.

use std::time::Duration;

use argon2::password_hash::{self, CustomizedPasswordHasher, PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, PasswordHash};

/// The prefix of all Argon2 hashes in PHC format.
const ARGON2_PREFIX: &str = "$argon2";

/// Why a password hash cannot be parsed or created.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// The hash is not in PHC format, or its parameters are out of range.
    #[error("invalid password hash: {0}")]
    Malformed(password_hash::Error),
    /// The hash uses argon2i or argon2d.
    #[error("invalid password hash: only argon2id is supported")]
    UnsupportedAlgorithm,
    /// The hash uses an unknown version of Argon2.
    #[error("invalid password hash: the version must be 16 or 19")]
    UnsupportedVersion,
    /// The salt or the digest is missing.
    #[error("invalid password hash: the salt or the digest is missing")]
    Incomplete,
    /// Verifying the hash would take too much memory or time during a request.
    #[error("invalid password hash: the cost exceeds the limit of m=262144, t=16, p=16")]
    TooExpensive,
    /// Argon2 failed to hash the password.
    #[error("cannot hash the password: {0}")]
    Hashing(password_hash::Error),
    /// The password is empty.
    #[error("the password is empty")]
    Empty,
    /// The operating system's random number generator failed.
    #[error("cannot generate a random salt: {0}")]
    Random(getrandom::Error),
}

/// Hashes a password with a fresh salt and the parameters that OWASP recommends (19 MiB, two
/// passes).
///
/// # Errors
/// Fails if the password is empty, no random salt is available, or Argon2 reports an error.
pub fn hash(password: &str) -> Result<String, PasswordError> {
    if password.is_empty() {
        return Err(PasswordError::Empty);
    }
    let mut salt = [0; SALT_BYTES];
    getrandom::fill(&mut salt).map_err(PasswordError::Random)?;
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    let hash = hash.map_err(PasswordError::Hashing)?;
    Ok(hash.to_string())
}

/// A validated argon2id hash that is cheap enough to verify during a request.
#[derive(Eq, PartialEq)]
pub(crate) struct Hash {
    text: String,
    /// The memory that one verification needs.
    pub(crate) bytes: u64,
    /// A generous estimate of the time that one verification takes.
    pub(crate) time: Duration,
}

impl Hash {
    /// Parses the `password` field of a users file. Returns `None` for a plaintext password.
    pub(crate) fn parse(password: &str) -> Result<Option<Self>, PasswordError> {
        if !password.starts_with(ARGON2_PREFIX) {
            return Ok(None);
        }
        let parsed = PasswordHash::new(password);
        let parsed = parsed.map_err(|error| PasswordError::Malformed(error.into()))?;
        if parsed.algorithm.as_str() != Algorithm::Argon2id.as_str() {
            return Err(PasswordError::UnsupportedAlgorithm);
        }
        if !matches!(parsed.version, None | Some(16 | 19)) {
            return Err(PasswordError::UnsupportedVersion);
        }
        if parsed.salt.is_none() || parsed.hash.is_none() {
            return Err(PasswordError::Incomplete);
        }
        let params = Params::try_from(&parsed).map_err(PasswordError::Malformed)?;
        let kib = params.m_cost();
        let passes = params.t_cost();
        let lanes = params.p_cost();
        if kib > MEMORY_KIB_MAX || passes > PASSES_MAX || lanes > LANES_MAX {
            return Err(PasswordError::TooExpensive);
        }
        Ok(Some(Self {
            text: password.to_owned(),
            bytes: u64::from(kib) << 10,
            time: PASS_TIME_PER_KIB * kib * passes,
        }))
    }

    /// Whether `password` matches this hash. Takes milliseconds and tens of MiB of memory.
    pub(crate) fn verifies(&self, password: &str) -> bool {
        let verified = Argon2::default().verify_password(password.as_bytes(), self.text.as_str());
        verified.is_ok()
    }

    /// This hash with all but 16 bits of its digest set to zero, which other nodes may see.
    pub(crate) fn masked(&self) -> Option<String> {
        let mut parsed = PasswordHash::new(&self.text).ok()?;
        let mut digest = parsed.hash?.as_bytes().to_vec();
        digest[UNMASKED_BYTES..].fill(0);
        parsed.hash = digest.as_slice().try_into().ok();
        Some(parsed.to_string())
    }

    /// Like [`Self::verifies`], for a masked hash. It is too weak to authenticate anyone.
    pub(crate) fn fits(&self, password: &str) -> Option<bool> {
        let own = PasswordHash::new(&self.text).ok()?;
        let (params, salt) = (Params::try_from(&own).ok()?, own.salt?);
        let derived: PasswordHash = Argon2::default()
            .hash_password_customized(password.as_bytes(), &salt, None, own.version, params)
            .ok()?;
        Some(derived.hash?.as_bytes()[..UNMASKED_BYTES] == own.hash?.as_bytes()[..UNMASKED_BYTES])
    }
}

const PASS_TIME_PER_KIB: Duration = Duration::from_micros(4);
const UNMASKED_BYTES: usize = 2;
const SALT_BYTES: usize = 16;
const MEMORY_KIB_MAX: u32 = 256 << 10;
const PASSES_MAX: u32 = 16;
const LANES_MAX: u32 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses minimal cost parameters, because only the format is under test.
    const CHEAP: &str = "$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$";

    #[test]
    fn hash_verifies_only_its_password() {
        let text = hash("secret").unwrap();
        assert_ne!(text, hash("secret").unwrap(), "salts differ");
        let hash = Hash::parse(&text).unwrap().unwrap();
        assert!(hash.verifies("secret"));
        assert!(!hash.verifies("Secret"));
        assert!(!hash.verifies(""));
    }

    #[test]
    fn invalid_hashes_are_rejected() {
        assert!(Hash::parse("secret").unwrap().is_none());
        assert!(Hash::parse("$2b$12$abcdef").unwrap().is_none());
        let digest = "x7cO0xR8XH0l3pZ9mMzq4Q";
        assert!(Hash::parse(&format!("{CHEAP}{digest}")).unwrap().is_some());
        for text in [
            "$argon2id$".to_owned(),
            CHEAP.to_owned(),
            CHEAP.trim_end_matches('$').to_owned(),
            format!("$argon2i$v=19$m=8,t=1,p=1$c2FsdHNhbHQ${digest}"),
            format!("$argon2d$v=19$m=8,t=1,p=1$c2FsdHNhbHQ${digest}"),
            format!("$argon2id$v=19$m=1048576,t=1,p=1$c2FsdHNhbHQ${digest}"),
            format!("$argon2id$v=19$m=8,t=17,p=1$c2FsdHNhbHQ${digest}"),
            format!("$argon2id$v=18$m=8,t=1,p=1$c2FsdHNhbHQ${digest}"),
        ] {
            assert!(Hash::parse(&text).is_err(), "{text}");
        }
        assert!(hash("").is_err());
    }
}
