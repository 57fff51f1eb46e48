//! The key of one repository, and restic's encryption.
//!
//! One password opens every repository. Each master key is derived from it and the repository's path, so a
//! node that is given one key can read no other repository, and servers store only the password.

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead;
use rand::Rng;
use rustic_core::repofile::{KeyFile, MasterKey};
use rustic_core::{Credentials, Id};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

const KEY_BYTES: usize = 64;
const NONCE_BYTES: usize = 16;
/// The password is generated and cannot be guessed, so scrypt need not be slow. rustic's default takes 128 MB.
const SCRYPT_N: u32 = 1024;
/// Starts a decrypted file that is compressed.
const COMPRESSED: u8 = 2;

#[derive(Clone)]
pub struct Key {
    /// The AES key, then `k` and `r` of Poly1305-AES.
    master: Zeroizing<[u8; KEY_BYTES]>,
    file: Vec<u8>,
}

impl Key {
    /// The key of the repository at `path` in a store.
    pub fn derive(password: &str, path: &str) -> Self {
        let mut master = Zeroizing::new([0; KEY_BYTES]);
        let mut hasher = blake3::Hasher::new_derive_key("nodectl backup repository key 1");
        hasher.update(path.as_bytes()).update(&[0]).update(password.as_bytes());
        hasher.finalize_xof().fill(&mut *master);

        let mut key = Self { master, file: Vec::new() };
        key.file = key.key_file(password);
        key
    }

    /// The inverse of [`Key::parts`]; `None` if `master` has the wrong length.
    pub fn from_parts(master: &[u8], file: &[u8]) -> Option<Self> {
        Some(Self { master: Zeroizing::new(master.try_into().ok()?), file: file.to_vec() })
    }

    /// The master key, and the key file that holds it encrypted with the password.
    pub fn parts(&self) -> (&[u8], &[u8]) {
        (&*self.master, &self.file)
    }

    pub(crate) fn credentials(&self) -> Credentials {
        Credentials::Masterkey(self.master_key())
    }

    pub(crate) fn encrypt(&self, plain: &[u8]) -> Vec<u8> {
        encrypt(&*self.master, plain)
    }

    /// `None` if the key is wrong or the data is damaged.
    pub(crate) fn decrypt(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_at_checked(NONCE_BYTES)?;
        Aes256CtrPoly1305Aes::new(self.master[..].into()).decrypt(nonce.into(), rest).ok()
    }

    /// Decodes a lock, index, snapshot or config file.
    pub(crate) fn decrypt_json<T: serde::de::DeserializeOwned>(&self, sealed: &[u8]) -> Option<T> {
        let plain = self.decrypt(sealed)?;
        match plain.split_first()? {
            (&COMPRESSED, rest) => serde_json::from_slice(&zstd::decode_all(rest).ok()?).ok(),
            _ => serde_json::from_slice(&plain).ok(),
        }
    }

    pub(crate) fn encrypt_json(&self, value: &impl serde::Serialize) -> Vec<u8> {
        self.encrypt(&serde_json::to_vec(value).expect("its keys are strings"))
    }

    fn master_key(&self) -> MasterKey {
        let mut key = MasterKey::new();
        key.encrypt = self.master[..32].to_vec();
        key.mac.k = self.master[32..48].to_vec();
        key.mac.r = self.master[48..].to_vec();
        key
    }

    fn key_file(&self, password: &str) -> Vec<u8> {
        let mut file = KeyFile {
            hostname: None,
            username: Some("nodectl".into()),
            created: None,
            kdf: "scrypt".into(),
            n: SCRYPT_N,
            r: 8,
            p: 1,
            data: Vec::new(),
            salt: random::<64>().to_vec(),
        };

        let (aes, k, r) = file.kdf_key(&password).expect("the parameters are valid").to_keys();
        let plain = Zeroizing::new(serde_json::to_vec(&self.master_key()).expect("it has only bytes"));
        file.data = encrypt(&Zeroizing::new([aes, k, r].concat()), &plain);
        serde_json::to_vec(&file).expect("it has only strings and numbers")
    }
}

/// The name that restic gives to content.
pub(crate) fn hash(content: &[u8]) -> Id {
    Id::new(Sha256::digest(content).into())
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::rng().fill_bytes(&mut bytes);
    bytes
}

fn encrypt(key: &[u8], plain: &[u8]) -> Vec<u8> {
    let nonce = random::<NONCE_BYTES>();
    let sealed = Aes256CtrPoly1305Aes::new(key.into()).encrypt(nonce[..].into(), plain);
    [&nonce[..], &sealed.expect("it is far below the cipher's limit")].concat()
}
