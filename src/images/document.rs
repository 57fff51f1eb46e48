//! Parses and validates image indexes, manifests and configurations. Pure. (OCI image-spec:
//! image-index.md, manifest.md, config.md; Docker's schema 2.)

use super::error::{Fault, refuse, shown};
use super::limits::Limits;
use super::platform::Platform;
use super::streams::{Compression, digest_bytes};
use nodectl_model::ids::Digest;
use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub(crate) const MANIFEST_TYPES: [&str; 4] = [OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST];
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
/// Early Docker registries give configurations this type.
const LEGACY_CONFIG: &str = "application/octet-stream";
/// Without the compression suffix. The `urls` of a foreign layer are never followed: its blob has
/// to be in the archive or the registry, like any other.
const LAYER_TYPES: [&str; 4] = [
    OCI_LAYER,
    "application/vnd.oci.image.layer.nondistributable.v1.tar",
    "application/vnd.docker.image.rootfs.diff.tar",
    "application/vnd.docker.image.rootfs.foreign.diff.tar",
];

/// A single-platform image whose documents are parsed and consistent with each other.
#[derive(Clone, Debug)]
pub struct Image {
    pub manifest: Digest,
    pub config_digest: Digest,
    pub platform: Platform,
    /// The image's run configuration: entrypoint, environment, user, ports.
    pub config: ImageConfiguration,
    /// The configuration as stored, with the fields that only Docker defines.
    pub config_json: Vec<u8>,
    /// Lowest first, as in the manifest.
    pub layers: Vec<Layer>,
    /// Manifest, configuration and layers as they are stored, compressed or not.
    pub size_bytes: u64,
}

impl Image {
    /// For each layer, an id of it and all layers below (image-spec, config.md#layer-chainid).
    pub(crate) fn chain_ids(&self) -> impl Iterator<Item = Digest> {
        self.layers.iter().scan(None, |chain: &mut Option<Digest>, layer| {
            *chain = Some(match chain.take() {
                None => layer.diff_id.clone(),
                Some(below) => digest_bytes(format!("{below} {}", layer.diff_id).as_bytes()),
            });
            chain.clone()
        })
    }
}

/// One layer of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// Digest of the stored bytes.
    pub blob: Digest,
    pub blob_bytes: u64,
    /// Digest of the uncompressed archive.
    pub diff_id: Digest,
    pub(crate) compression: Compression,
}

impl Layer {
    /// Whether two descriptors of the same blob contradict each other.
    pub(crate) fn conflicts_with(&self, other: &Layer) -> bool {
        self.blob_bytes != other.blob_bytes || self.diff_id != other.diff_id
    }

    /// The OCI media type (image-spec, media-types.md).
    pub fn media_type(&self) -> &'static str {
        match self.compression {
            Compression::None => OCI_LAYER,
            Compression::Gzip => "application/vnd.oci.image.layer.v1.tar+gzip",
            Compression::Zstd => "application/vnd.oci.image.layer.v1.tar+zstd",
        }
    }
}

/// The parsed target of a descriptor.
#[derive(Debug)]
pub(crate) enum Document {
    Index(Box<ImageIndex>),
    Manifest(Box<ImageManifest>),
}

/// A descriptor's digest and size in our types.
pub(crate) fn pointer(descriptor: &Descriptor) -> Result<(Digest, u64), Fault> {
    let text = descriptor.digest().to_string();
    let Ok(digest) = Digest::new(&text) else {
        refuse!("the digest {} is not sha256: and 64 hex digits", shown(text.as_bytes()));
    };
    if descriptor.size() > i64::MAX as u64 {
        refuse!("{digest} has the impossible size {}", descriptor.size());
    }
    Ok((digest, descriptor.size()))
}

/// Whether a media type names an index or a manifest; `None` for anything else.
pub fn is_index_type(media_type: &str) -> Option<bool> {
    match media_type {
        OCI_INDEX | DOCKER_LIST => Some(true),
        OCI_MANIFEST | DOCKER_MANIFEST => Some(false),
        _ => None,
    }
}

/// The keys by which an index could be taken for a manifest or the reverse
/// (CVE-2021-41190).
#[derive(Deserialize)]
struct Shape {
    #[serde(rename = "mediaType")]
    media_type: Option<String>,
    manifests: Option<IgnoredAny>,
    layers: Option<IgnoredAny>,
    config: Option<IgnoredAny>,
    #[serde(rename = "fsLayers")]
    fs_layers: Option<IgnoredAny>,
}

/// Parses a document whose descriptor has the media type `declared`.
pub fn parse(bytes: &[u8], declared: &str, subject: &str) -> Result<Document, Fault> {
    let shape: Shape = json(bytes, subject)?;
    if shape.fs_layers.is_some() {
        refuse!("{subject} is in Docker's schema 1, which carries no digests of its layers");
    }

    let holds_index = shape.manifests.is_some();
    if holds_index && (shape.layers.is_some() || shape.config.is_some()) {
        refuse!("{subject} is an index and a manifest at once");
    }
    if let Some(inner) =
        shape.media_type.as_deref().filter(|inner| is_index_type(inner) != is_index_type(declared))
    {
        refuse!(
            "conflicting media types: {subject} is listed as {declared} and calls itself {}",
            shown(inner.as_bytes())
        );
    }

    match is_index_type(declared) {
        Some(true) if holds_index => Ok(Document::Index(json(bytes, subject)?)),
        Some(false) if !holds_index => Ok(Document::Manifest(json(bytes, subject)?)),
        Some(is_index) => {
            let expected = if is_index { "an index" } else { "a manifest" };
            refuse!("{subject} is listed as {expected} but is not one")
        }
        None => refuse!("{subject} has media type {}, which is not an image", shown(declared.as_bytes())),
    }
}

/// A descriptor of a manifest or an index, from its bytes alone.
pub(crate) fn describe(bytes: &[u8]) -> Result<Descriptor, Fault> {
    let shape: Shape = json(bytes, "the manifest")?;
    let by_shape = if shape.manifests.is_some() { OCI_INDEX } else { OCI_MANIFEST };
    let media_type = shape.media_type.as_deref().unwrap_or(by_shape);
    let digest: oci_spec::image::Digest = digest_bytes(bytes).as_str().parse().expect("a SHA-256 digest");
    Ok(Descriptor::new(media_type.into(), bytes.len() as u64, digest))
}

/// Parses a manifest that has no descriptor, and returns it with its configuration's digest.
pub fn manifest(bytes: &[u8], subject: &str) -> Result<(ImageManifest, Digest), Fault> {
    let shape: Shape = json(bytes, subject)?;
    match parse(bytes, shape.media_type.as_deref().unwrap_or(OCI_MANIFEST), subject)? {
        Document::Manifest(parsed) => {
            let config = pointer(parsed.config())?.0;
            Ok((*parsed, config))
        }
        Document::Index(_) => refuse!("{subject} is an index"),
    }
}

/// The index that a layout's `index.json` holds.
pub(crate) fn parse_root_index(bytes: &[u8]) -> Result<ImageIndex, Fault> {
    let shape: Shape = json(bytes, "index.json")?;
    let declared = shape.media_type.as_deref().unwrap_or(OCI_INDEX).to_owned();
    match parse(bytes, &declared, "index.json")? {
        Document::Index(index) => Ok(*index),
        Document::Manifest(_) => refuse!("index.json is a manifest instead of an index"),
    }
}

/// Why a manifest is not a container image but a signature, an attestation, a chart or the like.
pub(crate) fn artifact_reason(manifest: &ImageManifest) -> Option<String> {
    let config_type = manifest.config().media_type().to_string();
    if !matches!(&*config_type, OCI_CONFIG | DOCKER_CONFIG | LEGACY_CONFIG) {
        let media_type = shown(config_type.as_bytes());
        return Some(format!("its configuration is of the media type {media_type}: not a container image"));
    }
    let other = manifest.layers().iter().find(|layer| compression_of(layer).is_none())?;
    let media_type = shown(other.media_type().to_string().as_bytes());
    Some(format!("layer {} is of the media type {media_type}, no layer that we read", other.digest()))
}

/// The declared compression; `None` if the descriptor is not a file system layer.
fn compression_of(layer: &Descriptor) -> Option<Compression> {
    let media_type = layer.media_type().to_string();
    match LAYER_TYPES.iter().find_map(|known| media_type.strip_prefix(known))? {
        "" => Some(Compression::None),
        "+gzip" | ".gzip" => Some(Compression::Gzip),
        "+zstd" | ".zstd" => Some(Compression::Zstd),
        _ => None,
    }
}

/// Builds an image from a manifest and its configuration.
pub fn image(
    manifest_bytes: &[u8],
    manifest: &ImageManifest,
    config_bytes: &[u8],
    limits: &Limits,
) -> Result<Image, Fault> {
    if let Some(reason) = artifact_reason(manifest) {
        refuse!("{reason}");
    }

    let config: ImageConfiguration = json(config_bytes, "the image's configuration")?;
    let (config_digest, config_size) = pointer(manifest.config())?;
    let diff_ids = diff_ids(&config)?;
    let listed = manifest.layers();
    if listed.len() != diff_ids.len() {
        refuse!("the manifest has {} layers, rootfs.diff_ids {}", listed.len(), diff_ids.len());
    }
    if listed.is_empty() {
        refuse!("the image has no layers: there is nothing in it to run");
    }
    if listed.len() > limits.max_layers {
        refuse!("the image has {} layers; the limit is {}", listed.len(), limits.max_layers);
    }

    let layers = listed
        .iter()
        .zip(diff_ids)
        .map(|(descriptor, diff_id)| layer(descriptor, diff_id))
        .collect::<Result<Vec<_>, _>>()?;
    let layer_bytes = layers.iter().fold(0u64, |sum, layer| sum.saturating_add(layer.blob_bytes));

    Ok(Image {
        manifest: digest_bytes(manifest_bytes),
        config_digest,
        platform: platform_of(&config),
        layers,
        size_bytes: layer_bytes.saturating_add(manifest_bytes.len() as u64).saturating_add(config_size),
        config,
        config_json: config_bytes.to_vec(),
    })
}

fn layer(descriptor: &Descriptor, diff_id: Digest) -> Result<Layer, Fault> {
    let (blob, blob_bytes) = pointer(descriptor)?;
    let compression = compression_of(descriptor).expect("artifacts were refused before");
    Ok(Layer { blob, blob_bytes, diff_id, compression })
}

pub(crate) fn diff_ids(config: &ImageConfiguration) -> Result<Vec<Digest>, Fault> {
    let rootfs = config.rootfs();
    if rootfs.typ() != "layers" {
        refuse!("rootfs.type is {} instead of \"layers\"", shown(rootfs.typ().as_bytes()));
    }
    let parse = |text: &String| match Digest::new(text) {
        Ok(digest) => Ok(digest),
        Err(_) => refuse!("the diff id {} is not sha256: and 64 hex digits", shown(text.as_bytes())),
    };
    rootfs.diff_ids().iter().map(parse).collect()
}

pub(crate) fn platform_of(config: &ImageConfiguration) -> Platform {
    let variant = config.variant().as_deref();
    // Tools that append a layer to an empty base leave both blank.
    let or = |text: String, default: String| if text.is_empty() { default } else { text };
    let machine = Platform::of_this_machine();
    let architecture = or(config.architecture().to_string(), machine.architecture);
    Platform::new(&or(config.os().to_string(), machine.os), &architecture, variant)
}

/// Parses JSON. The error names the document and the position.
pub fn json<T: DeserializeOwned>(bytes: &[u8], subject: &str) -> Result<T, Fault> {
    match serde_json::from_slice(bytes) {
        Ok(value) => Ok(value),
        Err(error) => refuse!("{subject} is not valid: {error}"),
    }
}
