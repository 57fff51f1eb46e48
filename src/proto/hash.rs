//! The content hash that identifies a release.

use crate::v1;
use nodectl_model::app::AppSpec;
use nodectl_model::ids::Digest;
use prost::Message;

/// Hex BLAKE3 hash of the image digest and the encoded spec. The same on every machine, because the message's
/// maps are ordered and protobuf writes fields by number.
pub fn content_hash(image: &Digest, spec: &AppSpec) -> String {
    if let Some((rest, suffix)) = spec.split_dependency_values() {
        return content_hash(image, &rest) + &suffix;
    }

    let mut hasher = blake3::Hasher::new();
    // A digest has a fixed length, so no separator is needed before the spec.
    hasher.update(image.as_str().as_bytes());

    // A single platform follows from the digest. Leaving it out keeps the hashes of older releases valid.
    let mut spec = v1::AppSpec::from(spec);
    spec.metadata = None;
    if spec.images.len() == 1 {
        spec.images.clear();
    }

    // A source differs in its file times even if it gives the same image, and either serves a rebuild.
    if let Some(provenance) = &mut spec.provenance {
        (provenance.source, provenance.source_bytes, provenance.rebuilt_from) = (None, 0, None);
    }
    hasher.update(&spec.encode_to_vec());
    hasher.finalize().to_hex().to_string()
}
