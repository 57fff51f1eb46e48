//! The recovery key. It is printed once at cluster creation and kept by the operator. The cluster
//! has only the public key, so it can encrypt backups but not decrypt them.

use data_encoding::BASE32_NOPAD;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable, Kem, Serializable};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "nodectl-recovery-";
/// Bytes of BLAKE3 checksum, which distinguishes a mistyped key from a wrong one.
const CHECK_BYTES: usize = 4;

/// The private key.
pub struct RecoveryKey(pub(super) <X25519HkdfSha256 as Kem>::PrivateKey);

/// The public key that backups are encrypted to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient(pub [u8; 32]);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("invalid recovery key: it must start with {PREFIX}")]
    NoKey,
    #[error("the recovery key is incomplete or mistyped")]
    Mistyped,
}

impl RecoveryKey {
    /// Generates a key from the system's random number generator.
    pub fn generate() -> Self {
        Self(X25519HkdfSha256::gen_keypair().0)
    }

    pub fn recipient(&self) -> Recipient {
        Recipient(X25519HkdfSha256::sk_to_pk(&self.0).to_bytes().into())
    }

    /// The text shown once to the operator. There is no `Display`, so the key cannot be logged by accident.
    pub fn to_text(&self) -> String {
        let secret: [u8; 32] = self.0.to_bytes().into();
        let mut bytes = secret.to_vec();
        bytes.extend_from_slice(&check(&secret));
        format!("{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
    }
}

impl FromStr for RecoveryKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let rest = text.trim().strip_prefix(PREFIX).ok_or(KeyError::NoKey)?;
        let bytes = BASE32_NOPAD.decode(rest.to_ascii_uppercase().as_bytes());
        let bytes = bytes.map_err(|_| KeyError::Mistyped)?;
        let (secret, given) = bytes.split_at_checked(32).ok_or(KeyError::Mistyped)?;
        if given != check(secret) {
            return Err(KeyError::Mistyped);
        }
        <X25519HkdfSha256 as Kem>::PrivateKey::from_bytes(secret).map(Self).map_err(|_| KeyError::Mistyped)
    }
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecoveryKey")
    }
}

fn check(secret: &[u8]) -> [u8; CHECK_BYTES] {
    let hash = blake3::hash(secret);
    std::array::from_fn(|at| hash.as_bytes()[at])
}
