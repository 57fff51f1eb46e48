//! Protobuf conversions for secret references and ciphertexts.

use super::{Error, Within, list, ms, name, required, timestamp};
use crate::v1;
use bytes::Bytes;
use nodectl_model::app::secret::{
    Ciphertext, DataKey, Sealed, Secret, SecretFile, SecretId, SecretRef, SecretVersion,
};
use nodectl_model::ids::{SecretName, TenantName};
use nodectl_model::state::ClusterState;
use std::collections::BTreeMap;
use std::sync::Arc;

impl From<&SecretId> for v1::SecretId {
    fn from(id: &SecretId) -> Self {
        v1::SecretId { tenant: id.tenant.to_string(), name: id.name.to_string() }
    }
}

impl TryFrom<v1::SecretId> for SecretId {
    type Error = Error;
    fn try_from(id: v1::SecretId) -> Result<Self, Error> {
        Ok(SecretId {
            tenant: name(TenantName::new(&id.tenant), "tenant")?,
            name: name(SecretName::new(&id.name), "name")?,
        })
    }
}

impl From<&SecretRef> for v1::SecretRef {
    fn from(secret: &SecretRef) -> Self {
        v1::SecretRef { name: secret.name.to_string(), version: secret.version }
    }
}

impl TryFrom<v1::SecretRef> for SecretRef {
    type Error = Error;
    fn try_from(secret: v1::SecretRef) -> Result<Self, Error> {
        Ok(SecretRef { name: name(SecretName::new(&secret.name), "name")?, version: secret.version })
    }
}

impl From<&SecretFile> for v1::SecretFile {
    fn from(file: &SecretFile) -> Self {
        v1::SecretFile {
            file: file.file.clone(),
            secret: Some((&file.secret).into()),
            mode: file.mode,
            user: file.user.clone(),
        }
    }
}

impl TryFrom<v1::SecretFile> for SecretFile {
    type Error = Error;
    fn try_from(file: v1::SecretFile) -> Result<Self, Error> {
        Ok(SecretFile {
            file: file.file,
            secret: required(file.secret, "secret")?,
            mode: file.mode,
            user: file.user,
        })
    }
}

/// By variable.
pub(super) fn refs_to_wire(refs: &BTreeMap<String, SecretRef>) -> BTreeMap<String, v1::SecretRef> {
    refs.iter().map(|(variable, secret)| (variable.clone(), secret.into())).collect()
}

pub(super) fn refs_from_wire(
    refs: BTreeMap<String, v1::SecretRef>,
) -> Result<BTreeMap<String, SecretRef>, Error> {
    let read = |(variable, secret)| {
        let secret = SecretRef::try_from(secret).within(&format!("secrets[{variable}]"))?;
        Ok((variable, secret))
    };
    refs.into_iter().map(read).collect()
}

impl From<&Ciphertext> for v1::Ciphertext {
    fn from(text: &Ciphertext) -> Self {
        v1::Ciphertext {
            nonce: Bytes::copy_from_slice(&text.nonce),
            bytes: Bytes::copy_from_slice(&text.bytes),
        }
    }
}

impl TryFrom<v1::Ciphertext> for Ciphertext {
    type Error = Error;
    fn try_from(text: v1::Ciphertext) -> Result<Self, Error> {
        let nonce = text.nonce[..].try_into();
        let nonce = nonce.map_err(|_| Error::new("nonce", "is not 24 bytes long"))?;
        Ok(Ciphertext { nonce, bytes: text.bytes[..].into() })
    }
}

impl From<&Sealed> for v1::Sealed {
    fn from(sealed: &Sealed) -> Self {
        v1::Sealed { data_key: sealed.data_key, text: Some((&sealed.text).into()) }
    }
}

impl TryFrom<v1::Sealed> for Sealed {
    type Error = Error;
    fn try_from(sealed: v1::Sealed) -> Result<Self, Error> {
        Ok(Sealed { data_key: sealed.data_key, text: required(sealed.text, "text")? })
    }
}

impl From<&DataKey> for v1::DataKey {
    fn from(key: &DataKey) -> Self {
        v1::DataKey { id: key.id, wrapped: Some((&key.wrapped).into()), made_at_ms: ms(key.made_at) }
    }
}

impl TryFrom<v1::DataKey> for DataKey {
    type Error = Error;
    fn try_from(key: v1::DataKey) -> Result<Self, Error> {
        Ok(DataKey {
            id: key.id,
            wrapped: required(key.wrapped, "wrapped")?,
            made_at: timestamp(key.made_at_ms),
        })
    }
}

struct Item(SecretId, u64, Sealed);

impl TryFrom<v1::SealedValue> for Item {
    type Error = Error;
    fn try_from(item: v1::SealedValue) -> Result<Self, Error> {
        Ok(Item(required(item.id, "id")?, item.version, required(item.sealed, "sealed")?))
    }
}

pub(super) fn items_to_wire(items: &[(SecretId, u64, Sealed)]) -> Vec<v1::SealedValue> {
    let wire = |(id, version, sealed): &(SecretId, u64, Sealed)| v1::SealedValue {
        id: Some(id.into()),
        version: *version,
        sealed: Some(sealed.into()),
    };
    items.iter().map(wire).collect()
}

pub(super) fn items_from_wire(items: Vec<v1::SealedValue>) -> Result<Vec<(SecretId, u64, Sealed)>, Error> {
    let items: Vec<Item> = list(items, "items")?;
    Ok(items.into_iter().map(|Item(id, version, sealed)| (id, version, sealed)).collect())
}

/// A record for each version.
pub fn secret_records(secret: &Secret) -> impl Iterator<Item = v1::SecretRecord> {
    secret.versions.iter().map(|(number, version)| v1::SecretRecord {
        id: Some((&secret.id).into()),
        modified: secret.modified,
        version: *number,
        sealed: Some((&version.sealed).into()),
        at_ms: ms(version.at),
        by: version.by.clone(),
    })
}

/// # Errors
/// It makes no sense.
pub fn restore_secret(state: &mut ClusterState, record: v1::SecretRecord) -> Result<(), Error> {
    let id: SecretId = required(record.id, "id")?;
    let sealed = required(record.sealed, "sealed")?;
    let empty = || Secret { id: id.clone(), versions: BTreeMap::new(), modified: record.modified };
    let secret = state.secrets.entry(id.clone()).or_insert_with(|| Arc::new(empty()));
    let version = SecretVersion { sealed, at: timestamp(record.at_ms), by: record.by };
    Arc::make_mut(secret).versions.insert(record.version, version);
    Ok(())
}
