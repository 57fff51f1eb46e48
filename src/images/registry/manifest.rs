//! Validates a pushed manifest or index and extracts its references. Any artifact is accepted;
//! whether it can run is decided by `images`.

use super::catalog::Record;
use super::{Code, Error, OciDigest};
use crate::is_index_type;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The size that the specification asks every registry to accept.
pub const MAX_MANIFEST_BYTES: usize = 4 << 20;
/// So many digests fit in one replicated record.
const MAX_REFERENCES: usize = 800;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    schema_version: u32,
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
    subject: Option<Descriptor>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
}

/// The record to store for a manifest.
pub fn parse(bytes: &[u8], content_type: Option<&str>) -> Result<Record, Error> {
    let invalid = |reason: &str| Code::ManifestInvalid.error(format!("invalid manifest: {reason}"));
    let document: Document = serde_json::from_slice(bytes).map_err(|error| invalid(&error.to_string()))?;
    let content_type = content_type.and_then(|value| value.split(';').next()).unwrap_or_default();
    let media_type =
        document.media_type.filter(|own| !own.is_empty()).unwrap_or(content_type.trim().to_owned());

    let is_well_formed = match is_index_type(&media_type).filter(|_| document.schema_version == 2) {
        Some(true) => document.config.is_none() && document.layers.is_none(),
        Some(false) => document.config.is_some() && document.manifests.is_none(),
        None => return Err(invalid("only OCI and Docker schema 2 manifests and indexes are supported")),
    };
    if !is_well_formed {
        return Err(invalid("its fields do not match its media type"));
    }

    // Clients do not upload foreign layers.
    let is_uploaded = |layer: &&Descriptor| {
        !["nondistributable", "foreign"].iter().any(|word| layer.media_type.contains(word))
    };
    let mut record = Record {
        size: bytes.len() as u64,
        media_type,
        blobs: digests(document.layers.iter().flatten().filter(is_uploaded).chain(&document.config))?,
        manifests: digests(document.manifests.iter().flatten())?,
        subject: digests(document.subject.iter())?.pop(),
        ..Record::default()
    };
    if record.blobs.len() + record.manifests.len() > MAX_REFERENCES {
        return Err(invalid(&format!("it has more than {MAX_REFERENCES} references")));
    }

    if record.subject.is_some() {
        let own_type = document.artifact_type.filter(|own| !own.is_empty());
        record.artifact_type = own_type.or(document.config.map(|config| config.media_type));
        record.annotations = document.annotations.unwrap_or_default();
    }

    Ok(record)
}

fn digests<'a>(descriptors: impl Iterator<Item = &'a Descriptor>) -> Result<Vec<OciDigest>, Error> {
    descriptors.map(|descriptor| OciDigest::parse(&descriptor.digest)).collect()
}
