//! Encrypts secrets at rest, with data keys wrapped by the cluster key, and in transit to the node
//! that needs them.
//!
//! ```text
//!   value ─seal─▶ Sealed (state) ─open─▶ SecretValue ─BoxTo::seal─▶ box ─NodeKey::open─▶ container
//! ```
//! Access control is not here: the state and the API's access table decide it.

mod edge;
mod node;
mod reseal;
mod results;
mod settings;
#[cfg(test)]
mod tests;

pub use node::{BoxTo, NodeKey, Opened};
pub use reseal::Reseal;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed, SecretId, SecretValue};
use nodectl_model::time::Timestamp;
use nodectl_pki::{ClusterKey, ServerKeys, SharedKeys};
use std::sync::Arc;
use zeroize::Zeroizing;

/// Why a secret could not be decrypted. The messages are shown to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the secret {0} (version {1}) does not exist")]
    Missing(String, u64),
    #[error(
        "could not decrypt {0} with this server's cluster key: it was modified or belongs to another cluster"
    )]
    Changed(String),
    #[error("could not decrypt the secrets sent to this node")]
    OtherNode,
}

/// Encrypts and decrypts with a server's copy of the cluster key.
#[derive(Clone, Debug)]
pub struct Vault(Keys);

#[derive(Clone, Debug)]
enum Keys {
    Fixed(ClusterKey),
    Rotating(SharedKeys),
}

impl Vault {
    pub fn new(key: ClusterKey) -> Self {
        Self(Keys::Fixed(key))
    }

    /// A vault that follows the rotations of `keys`. It decrypts with all of them.
    pub fn of_server(keys: SharedKeys) -> Self {
        Self(Keys::Rotating(keys))
    }

    /// `None` unless it was made by [`Self::of_server`].
    pub fn server_keys(&self) -> Option<Arc<ServerKeys>> {
        match &self.0 {
            Keys::Fixed(_) => None,
            Keys::Rotating(keys) => Some(keys.get()),
        }
    }

    /// A vault with only the cluster key that wraps the data key of `state`. All servers agree on that key, even
    /// in the middle of a rotation.
    pub fn at(&self, state: &ClusterState) -> Self {
        let mut vaults: Vec<Self> = self.cluster_keys().into_iter().map(Self::new).collect();
        let wraps = |vault: &Self| state.data_key().is_some_and(|key| vault.unwraps(state.cluster_id, key));
        let index = vaults.iter().position(wraps).unwrap_or(0);
        vaults.swap_remove(index)
    }

    /// A key that all servers can compute, and that reveals nothing about the cluster key. A rotation changes it.
    pub fn derive_key(&self, purpose: &'static str) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(blake3::derive_key(purpose, &self.cluster_keys()[0].0))
    }

    /// Never empty. The current key comes first.
    fn cluster_keys(&self) -> Vec<ClusterKey> {
        match &self.0 {
            Keys::Fixed(key) => vec![key.clone()],
            Keys::Rotating(keys) => keys.get().all().map(|set| set.cluster_key.clone()).collect(),
        }
    }

    /// Generates a data key for encrypting values.
    pub fn new_data_key(&self, cluster: u128, now: Timestamp) -> DataKey {
        // 0 means no key.
        let id = clock::random_u64().max(1);
        let secret = Zeroizing::new(clock::random_bytes::<32>());
        let wrapped = encrypt(&self.cluster_keys()[0].0, &of_data_key(cluster, id), &secret[..]);
        DataKey { id, wrapped, made_at: now }
    }

    fn unwrap(&self, cluster: u128, key: &DataKey) -> Result<Zeroizing<[u8; 32]>, Error> {
        let bound = of_data_key(cluster, key.id);
        let opened =
            self.cluster_keys().iter().find_map(|cluster_key| decrypt(&cluster_key.0, &bound, &key.wrapped));
        let opened = opened.and_then(|secret| <[u8; 32]>::try_from(secret.expose()).ok());
        opened.map(Zeroizing::new).ok_or_else(|| Error::Changed("the secrets key".into()))
    }

    /// Whether this cluster key can unwrap `key`, and so encrypt and decrypt values with it.
    pub fn unwraps(&self, cluster: u128, key: &DataKey) -> bool {
        self.unwrap(cluster, key).is_ok()
    }

    /// # Errors
    /// The data key belongs to another cluster.
    pub fn seal(
        &self,
        cluster: u128,
        key: &DataKey,
        id: &SecretId,
        version: u64,
        value: &SecretValue,
    ) -> Result<Sealed, Error> {
        let data_key = self.unwrap(cluster, key)?;
        let bound = of_value(cluster, id, version, key.id);
        Ok(Sealed { data_key: key.id, text: encrypt(&data_key, &bound, value.expose()) })
    }

    /// The value of a secret in the state.
    ///
    /// # Errors
    /// The secret does not exist, or was tampered with.
    pub fn open(&self, state: &ClusterState, id: &SecretId, version: u64) -> Result<SecretValue, Error> {
        let missing = || Error::Missing(id.to_string(), version);
        let sealed = &state.sealed(id, version).ok_or_else(missing)?.sealed;
        let key = state.data_keys.get(&sealed.data_key).ok_or_else(missing)?;
        let data_key = self.unwrap(state.cluster_id, key)?;
        let bound = of_value(state.cluster_id, id, version, key.id);
        decrypt(&data_key, &bound, &sealed.text)
            .ok_or_else(|| Error::Changed(format!("the secret {id} (version {version})")))
    }
}

/// Random 24-byte nonces are safe: a collision is expected only after about 2^96 values.
fn encrypt(key: &[u8; 32], bound: &[u8], value: &[u8]) -> Ciphertext {
    let nonce = clock::random_bytes::<24>();
    let cipher = XChaCha20Poly1305::new(&(*key).into());
    let sealed = cipher.encrypt(&nonce.into(), Payload { msg: value, aad: bound });
    Ciphertext { nonce, bytes: sealed.expect("a value is shorter than 256 GiB").into() }
}

fn decrypt(key: &[u8; 32], bound: &[u8], text: &Ciphertext) -> Option<SecretValue> {
    let cipher = XChaCha20Poly1305::new(&(*key).into());
    let opened = cipher.decrypt(&text.nonce.into(), Payload { msg: &text.bytes, aad: bound });
    opened.ok().map(SecretValue::new)
}

fn of_data_key(cluster: u128, id: u64) -> Vec<u8> {
    format!("nodectl data key\0{cluster:032x}\0{id:016x}").into_bytes()
}

/// Associated data for a value. Names contain no NUL, so the encoding is unambiguous.
fn of_value(cluster: u128, id: &SecretId, version: u64, key: u64) -> Vec<u8> {
    format!("nodectl secret\0{cluster:032x}\0{}\0{}\0{version}\0{key:016x}", id.tenant, id.name).into_bytes()
}
