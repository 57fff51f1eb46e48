//! Encrypts the stored results of requests, which can hold a new token or a password.
//!
//! They expire within an hour, so they use a key derived from the cluster key, and no rotation encrypts them again.

use super::{Vault, decrypt, encrypt};
use nodectl_model::app::secret::{Ciphertext, SecretValue};

const PURPOSE: &str = "nodectl request results";

impl Vault {
    /// The nonce and the ciphertext of `result`, for the record `key`.
    pub fn seal_result(&self, key: &str, result: &[u8]) -> Vec<u8> {
        let sealed = encrypt(&self.derive_key(PURPOSE), key.as_bytes(), result);
        [&sealed.nonce[..], &sealed.bytes[..]].concat()
    }

    /// `None` if the cluster key has been replaced, or the record was modified.
    pub fn open_result(&self, key: &str, sealed: &[u8]) -> Option<SecretValue> {
        let (nonce, bytes) = sealed.split_first_chunk::<24>()?;
        decrypt(&self.derive_key(PURPOSE), key.as_bytes(), &Ciphertext { nonce: *nonce, bytes: bytes.into() })
    }
}
