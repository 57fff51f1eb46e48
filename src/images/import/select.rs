//! Chooses a machine's image from an index. Attestations, signatures, unknown media types,
//! other platforms and absent entries are skipped; they matter only if nothing else is left.

use super::super::document::{self, Document, pointer};
use super::super::error::{Fault, refuse, shown};
use super::super::limits::Limits;
use super::super::platform::Platform;
use super::super::streams::digest_bytes;
use super::{Problem, SourceImage};
use nodectl_model::ids::Digest;
use oci_spec::image::Descriptor;
use std::collections::BTreeSet;

/// An index of indexes is the deepest that tools write.
const MAX_DEPTH: usize = 4;
/// The largest multi-platform images list a few dozen, attestations counted.
const MAX_DESCRIPTORS: usize = 2_000;
const ATTESTATION: &str = "vnd.docker.reference.type";

/// Registries serve the two kinds at different paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DocumentKind {
    /// A manifest or an index.
    Manifest,
    Config,
}

/// Returns a document's unverified bytes, or `None` if the source lacks it.
type ReadDocument<'a> = &'a dyn Fn(&Digest, DocumentKind) -> Result<Option<Vec<u8>>, Fault>;

/// The image for `machine` of the manifest or index `root`.
pub(crate) fn select_one(
    root: &[u8],
    machine: &Platform,
    read: ReadDocument<'_>,
    limits: &Limits,
) -> Result<SourceImage, Problem> {
    let (descriptor, root_digest) = (document::describe(root)?, digest_bytes(root));
    let read = |digest: &Digest, kind| {
        if *digest == root_digest { Ok(Some(root.to_vec())) } else { read(digest, kind) }
    };
    let mut selector = Selector::new(machine, &read, limits);
    let found = selector.select(&[descriptor], 1)?.pop();
    found.ok_or_else(|| selector.into_problem())
}

pub(super) struct Selector<'a> {
    read: ReadDocument<'a>,
    limits: &'a Limits,
    machine: Platform,
    descriptors_seen: usize,
    other_platforms: BTreeSet<Platform>,
    first_skip_reason: Option<String>,
}

impl<'a> Selector<'a> {
    pub fn new(machine: &Platform, read: ReadDocument<'a>, limits: &'a Limits) -> Self {
        Selector {
            read,
            limits,
            machine: machine.clone(),
            descriptors_seen: 0,
            other_platforms: BTreeSet::new(),
            first_skip_reason: None,
        }
    }

    /// Up to `wanted` images of the best-fitting platform, in the order of the index, without
    /// layer sources.
    pub fn select(&mut self, descriptors: &[Descriptor], wanted: usize) -> Result<Vec<SourceImage>, Fault> {
        let mut fitting = Vec::new();
        for descriptor in descriptors {
            self.visit(descriptor, 1, &mut fitting)?;
        }
        let best = fitting.iter().map(|(rank, _)| *rank).min();
        fitting.retain(|(rank, _)| Some(*rank) == best);
        Ok(fitting.into_iter().map(|(_, found)| found).take(wanted).collect())
    }

    /// The reason why nothing was selected.
    pub fn into_problem(mut self) -> Problem {
        self.other_platforms.retain(|platform| platform.os != "unknown");
        if self.other_platforms.is_empty() {
            let reason = self.first_skip_reason.unwrap_or_else(|| "its index lists no image".to_owned());
            return Fault::Refused(reason).into();
        }
        Problem::WrongPlatform {
            machine: self.machine,
            available: self.other_platforms.into_iter().collect(),
        }
    }

    fn visit(
        &mut self,
        descriptor: &Descriptor,
        depth: usize,
        fitting: &mut Vec<(u32, SourceImage)>,
    ) -> Result<(), Fault> {
        self.descriptors_seen += 1;
        if self.descriptors_seen > MAX_DESCRIPTORS {
            refuse!("it lists more than {MAX_DESCRIPTORS} manifests");
        }
        if !self.is_candidate(descriptor) {
            return Ok(());
        }
        let Some(manifest_bytes) = self.read_verified(descriptor, DocumentKind::Manifest)? else {
            return Ok(());
        };

        let media_type = descriptor.media_type().to_string();
        let manifest = match document::parse(&manifest_bytes, &media_type, descriptor.digest().as_ref())? {
            Document::Index(_) if depth > MAX_DEPTH => {
                refuse!("indexes are nested more than {MAX_DEPTH} deep, or in a loop")
            }
            Document::Index(index) => {
                return index.manifests().iter().try_for_each(|inner| self.visit(inner, depth + 1, fitting));
            }
            Document::Manifest(manifest) => manifest,
        };

        if let Some(reason) = document::artifact_reason(&manifest) {
            self.first_skip_reason.get_or_insert(reason);
            return Ok(());
        }
        let Some(config_bytes) = self.read_verified(manifest.config(), DocumentKind::Config)? else {
            // Inside a multi-platform index this is a variant that was never pulled.
            if depth > 1 {
                return Ok(());
            }
            refuse!("blob {} is listed but missing", manifest.config().digest());
        };

        let image = document::image(&manifest_bytes, &manifest, &config_bytes, self.limits)?;
        let Some(rank) = image.platform.rank_on(&self.machine) else {
            self.other_platforms.insert(image.platform);
            return Ok(());
        };

        // The index may be finer than the configuration, which often leaves the variant out.
        let rank = platform(descriptor).and_then(|listed| listed.rank_on(&self.machine)).unwrap_or(rank);
        let found = SourceImage {
            image,
            manifest_bytes,
            config_bytes,
            layers: Vec::new(),
            names: Vec::new(),
            tag: None,
        };
        fitting.push((rank, found));

        Ok(())
    }

    /// Whether the descriptor alone leaves a chance that it leads to an image for this machine.
    fn is_candidate(&mut self, descriptor: &Descriptor) -> bool {
        let media_type = descriptor.media_type().to_string();
        if document::is_index_type(&media_type).is_none() {
            let reason =
                format!("it lists the media type {}, which is not an image", shown(media_type.as_bytes()));
            self.first_skip_reason.get_or_insert(reason);
            return false;
        }
        if let Some(other) = platform(descriptor).filter(|listed| listed.rank_on(&self.machine).is_none()) {
            self.other_platforms.insert(other);
            return false;
        }

        annotation(descriptor, ATTESTATION).is_none()
    }

    fn read_verified(
        &mut self,
        descriptor: &Descriptor,
        kind: DocumentKind,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let (digest, size) = pointer(descriptor)?;
        let Some(bytes) = (self.read)(&digest, kind)? else {
            self.first_skip_reason.get_or_insert(format!("blob {digest} is listed but missing"));
            return Ok(None);
        };

        let actual = digest_bytes(&bytes);
        if actual != digest {
            refuse!("bad digest: blob {digest} holds {actual}");
        }
        if bytes.len() as u64 != size {
            refuse!("wrong size: blob {digest} has {} bytes, its descriptor says {size}", bytes.len());
        }

        Ok(Some(bytes))
    }
}

pub(super) fn annotation<'a>(descriptor: &'a Descriptor, key: &str) -> Option<&'a str> {
    descriptor.annotations().as_ref()?.get(key).map(String::as_str)
}

fn platform(descriptor: &Descriptor) -> Option<Platform> {
    let listed = descriptor.platform().as_ref()?;
    let variant = listed.variant().as_deref();
    Some(Platform::new(&listed.os().to_string(), &listed.architecture().to_string(), variant))
        .filter(|platform| !platform.architecture.is_empty())
}
