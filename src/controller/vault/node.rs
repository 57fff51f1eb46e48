//! Encrypts all of a node's secrets to its key in one message (HPKE, RFC 9180: X25519, HKDF-SHA256,
//! ChaCha20-Poly1305).

use super::Error;
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable, Kem, OpModeR, OpModeS, Serializable};
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::edge::EdgeConfig;
use nodectl_model::ids::{NodeId, SecretName, TenantName};
use nodectl_model::ingress::certificate_set::CertificateChanges;
use nodectl_proto::v1;
use prost::Message;
use std::collections::BTreeMap;
use zeroize::{Zeroize, Zeroizing};

/// A node's secrets in plaintext.
pub type Opened = BTreeMap<(SecretId, u64), SecretValue>;

/// The node's private key, stored in its keyring.
pub struct NodeKey(<X25519HkdfSha256 as Kem>::PrivateKey);

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeKey")
    }
}

/// The recipient of a box: its public key, and the identity that the box is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoxTo {
    pub key: [u8; 32],
    pub cluster: u128,
    pub node: NodeId,
}

impl NodeKey {
    /// Any 32 bytes are a valid key; the keyring's are random.
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self(<X25519HkdfSha256 as Kem>::PrivateKey::from_bytes(bytes).expect("32 bytes are a key of X25519"))
    }

    pub fn public(&self) -> [u8; 32] {
        X25519HkdfSha256::sk_to_pk(&self.0).to_bytes().into()
    }

    /// # Errors
    /// The box was sealed to another key or for another node, or was modified.
    pub fn open(&self, cluster: u128, node: NodeId, sealed: &v1::SealedSecrets) -> Result<Opened, Error> {
        let secrets = v1::NodeSecrets::decode(&self.decrypt(&bound("secrets", cluster, node), sealed)?[..]);
        let mut values = Opened::new();
        for secret in secrets.map_err(|_| Error::OtherNode)?.secrets {
            let tenant = TenantName::new(&secret.tenant).map_err(|_| Error::OtherNode)?;
            let name = SecretName::new(&secret.name).map_err(|_| Error::OtherNode)?;
            values.insert((SecretId { tenant, name }, secret.version), SecretValue::new(secret.value));
        }
        Ok(values)
    }

    /// Opens a box from [`BoxTo::seal_edge`].
    pub fn open_edge(
        &self,
        cluster: u128,
        node: NodeId,
        sealed: &v1::SealedSecrets,
    ) -> Result<EdgeConfig, Error> {
        serde_json::from_slice(&self.decrypt(&bound("edge", cluster, node), sealed)?)
            .map_err(|_| Error::OtherNode)
    }

    /// Opens a box from [`BoxTo::seal_certificates`].
    pub fn open_certificates(
        &self,
        cluster: u128,
        node: NodeId,
        sealed: &v1::SealedSecrets,
    ) -> Result<CertificateChanges, Error> {
        serde_json::from_slice(&self.decrypt(&bound("certificates", cluster, node), sealed)?)
            .map_err(|_| Error::OtherNode)
    }

    fn decrypt(&self, info: &[u8], sealed: &v1::SealedSecrets) -> Result<Zeroizing<Vec<u8>>, Error> {
        let start = <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(&sealed.encapsulated_key);
        let start = start.map_err(|_| Error::OtherNode)?;
        let opened = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>(
            &OpModeR::Base,
            &self.0,
            &start,
            info,
            &sealed.ciphertext,
            b"",
        );
        opened.map(Zeroizing::new).map_err(|_| Error::OtherNode)
    }
}

impl BoxTo {
    /// # Errors
    /// The public key is invalid.
    pub fn seal(&self, values: &Opened) -> Result<v1::SealedSecrets, Error> {
        let secret = |((id, version), value): (&(SecretId, u64), &SecretValue)| v1::NodeSecret {
            tenant: id.tenant.to_string(),
            name: id.name.to_string(),
            version: *version,
            value: value.expose().to_vec(),
        };

        let mut message = v1::NodeSecrets { secrets: values.iter().map(secret).collect() };
        let plain = Zeroizing::new(message.encode_to_vec());
        message.secrets.iter_mut().for_each(|secret| secret.value.zeroize());
        self.encrypt("secrets", &plain)
    }

    pub fn seal_edge(&self, config: &EdgeConfig) -> Result<v1::SealedSecrets, Error> {
        self.encrypt("edge", &config.to_json())
    }

    pub fn seal_certificates(&self, changes: &CertificateChanges) -> Result<v1::SealedSecrets, Error> {
        self.encrypt("certificates", &changes.to_json())
    }

    fn encrypt(&self, purpose: &str, plain: &[u8]) -> Result<v1::SealedSecrets, Error> {
        let key =
            <X25519HkdfSha256 as Kem>::PublicKey::from_bytes(&self.key).map_err(|_| Error::OtherNode)?;
        let sealed = hpke::single_shot_seal::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>(
            &OpModeS::Base,
            &key,
            &bound(purpose, self.cluster, self.node),
            plain,
            b"",
        );
        let (start, ciphertext) = sealed.map_err(|_| Error::OtherNode)?;
        Ok(v1::SealedSecrets {
            encapsulated_key: start.to_bytes().to_vec().into(),
            ciphertext: ciphertext.into(),
        })
    }
}

fn bound(purpose: &str, cluster: u128, node: NodeId) -> Vec<u8> {
    format!("nodectl node {purpose}\0{cluster:032x}\0{node}").into_bytes()
}
