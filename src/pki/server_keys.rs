//! The keys that only servers hold. A server has one set of them, and more during a rotation.

use super::{Authority, ClusterKey, Error};
use nodectl_model::time::Timestamp;
use rustls::pki_types::CertificateDer;
use std::sync::{Arc, PoisonError, RwLock};

/// A CA and a cluster key. They are generated and replaced together.
#[derive(Clone)]
pub struct KeySet {
    pub authority: Arc<Authority>,
    pub cluster_key: ClusterKey,
}

impl KeySet {
    /// # Errors
    /// A part is malformed, or the CA's key does not match its certificate.
    pub fn from_parts(certificate: &[u8], authority_key: &[u8], cluster_key: &[u8]) -> Result<Self, Error> {
        let authority = Authority::from_parts(certificate.to_vec().into(), authority_key)?;
        let cluster_key = cluster_key.try_into().map_err(|_| Error::refused("there is no cluster key"))?;
        Ok(Self { authority: Arc::new(authority), cluster_key: ClusterKey(cluster_key) })
    }

    /// Generates unrelated keys. Returns them with this CA's endorsement of the new one.
    ///
    /// # Errors
    /// The system's random source fails.
    pub fn successor(&self, cluster: u128, now: Timestamp) -> Result<(Self, CertificateDer<'static>), Error> {
        let (authority, endorsement) = self.authority.successor(cluster, now)?;
        Ok((Self { authority: Arc::new(authority), cluster_key: ClusterKey::generate() }, endorsement))
    }

    /// The value with which a worker shows, during a rotation to these keys, that the leader has reached it at its
    /// address. Its certificate shows nothing then, since the old CA's key may be in other hands.
    pub fn renewal_proof(&self, node: u128) -> [u8; 32] {
        let key = blake3::derive_key("nodectl renewal proof 1", &self.cluster_key.0);
        blake3::keyed_hash(&key, &node.to_be_bytes()).into()
    }

    /// Whether `certificate` is that of this set's CA.
    pub fn has_certificate(&self, certificate: &[u8]) -> bool {
        self.authority.certificate()[..] == *certificate
    }
}

#[derive(Clone)]
pub struct ServerKeys {
    /// Issues certificates and wraps new data keys.
    pub current: KeySet,
    /// Still or already trusted.
    pub others: Vec<KeySet>,
}

impl ServerKeys {
    /// The current set comes first.
    pub fn all(&self) -> impl Iterator<Item = &KeySet> {
        std::iter::once(&self.current).chain(&self.others)
    }

    pub fn find(&self, certificate: &[u8]) -> Option<&KeySet> {
        self.all().find(|set| set.has_certificate(certificate))
    }

    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.all().map(|set| set.authority.certificate().clone()).collect()
    }
}

impl From<KeySet> for ServerKeys {
    fn from(current: KeySet) -> Self {
        Self { current, others: Vec::new() }
    }
}

/// The keys of a running server, which all its components read. Cheap to clone.
#[derive(Clone)]
pub struct SharedKeys(Arc<RwLock<Arc<ServerKeys>>>);

impl SharedKeys {
    pub fn new(keys: ServerKeys) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(keys))))
    }

    pub fn get(&self) -> Arc<ServerKeys> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn replace(&self, keys: ServerKeys) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
    }
}

impl std::fmt::Debug for SharedKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedKeys")
    }
}
