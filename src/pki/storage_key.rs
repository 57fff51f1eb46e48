//! Encrypts the cluster's state on a node's disk, so that no variable is stored in the clear.
//!
//! ```text
//! frame:  | nenc | length of the rest, u32 LE | salt, 24 bytes | ciphertext | tag |
//! ```
//!
//! The key belongs to one node, and never leaves it. Peers and backups get the state decrypted, within their own
//! encryption, so a rotation of the cluster's keys, a restore and a recovery do not depend on it.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use nodectl_base::clock;
use std::sync::Arc;
use zeroize::Zeroizing;

const MAGIC: &[u8; 4] = b"nenc";
const SALT_BYTES: usize = 24;

/// The key of one node's stored state. Cheap to clone.
#[derive(Clone)]
pub struct StorageKey(Arc<Zeroizing<[u8; 32]>>);

impl StorageKey {
    /// Derives the key from another key of the node, about which it reveals nothing.
    pub fn derive(node_secret: &[u8; 32]) -> Self {
        Self(Arc::new(Zeroizing::new(blake3::derive_key("nodectl storage key 1", node_secret))))
    }

    /// Returns one frame.
    pub fn encrypt(&self, plain: &[u8]) -> Vec<u8> {
        let salt = clock::random_bytes::<SALT_BYTES>();
        let mut text = plain.to_vec();
        let sealed = self.frame_key(&salt).seal_in_place_separate_tag(only_nonce(), Aad::empty(), &mut text);
        let tag = sealed.expect("a frame is far below the cipher's limit");

        let length = SALT_BYTES + text.len() + tag.as_ref().len();
        let length = u32::try_from(length).expect("a frame is far below 4 GiB");
        [&MAGIC[..], &length.to_le_bytes()[..], &salt[..], &text[..], tag.as_ref()].concat()
    }

    /// Decrypts the frame at the start of `bytes`. `None` if there is none, or if it is damaged or has another key.
    pub fn decrypt(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
        let frame = rest.get(..u32::from_le_bytes(*length) as usize)?;
        let (salt, sealed) = frame.split_first_chunk::<SALT_BYTES>()?;

        let mut text = sealed.to_vec();
        let plain_bytes =
            self.frame_key(salt).open_in_place(only_nonce(), Aad::empty(), &mut text).ok()?.len();
        text.truncate(plain_bytes);
        Some(text)
    }

    /// Each frame has a key of its own, because a log has too many records for random nonces of 12 bytes. The cipher
    /// is AWS-LC's, which is as fast in an unoptimised build.
    fn frame_key(&self, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
        let key = blake3::keyed_hash(&self.0, salt);
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key.as_bytes()).expect("the key has 32 bytes"))
    }
}

impl std::fmt::Debug for StorageKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StorageKey")
    }
}

fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_opens_only_whole_and_with_its_own_key() {
        let key = StorageKey::derive(&[1; 32]);
        let frame = key.encrypt(b"DB_PW=hunter2");

        assert_eq!(key.decrypt(&frame).as_deref(), Some(&b"DB_PW=hunter2"[..]));
        assert!(!frame.windows(7).any(|window| window == b"hunter2"));
        assert_ne!(key.encrypt(b"DB_PW=hunter2"), frame);
        assert_eq!(StorageKey::derive(&[2; 32]).decrypt(&frame), None);
        for position in 0..frame.len() {
            let mut damaged = frame.clone();
            damaged[position] ^= 1;
            assert_eq!(key.decrypt(&damaged), None, "{position}");
            assert_eq!(key.decrypt(&frame[..position]), None, "{position}");
        }
    }
}
