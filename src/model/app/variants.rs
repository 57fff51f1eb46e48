//! The platforms of an image, and its variant for each of them.
//!
//! A multi-platform image is one manifest per platform. One of them identifies the image: that of
//! the server that imported it. A platform is written `os/architecture` here, because nodes report
//! no CPU variant.

use super::Release;
use crate::cluster::node::Node;
use crate::command::ImageRecord;
use crate::ids::{Digest, NodeId};
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// An image's manifests for platforms other than its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variants {
    pub images: BTreeMap<String, Digest>,
    /// The index in a registry, from which a variant is added when a node of another platform joins.
    pub index: Option<Digest>,
    /// Platforms that the index is known to lack, so that the registry is asked only once.
    pub absent: BTreeSet<String>,
    /// The image was pulled under this name from another registry, which can supply it again.
    pub is_pulled: bool,
}

/// The platforms on which a release can run.
#[derive(Clone, Copy, Debug, Default)]
pub enum Platforms<'a> {
    #[default]
    Unknown,
    One(&'a str),
    Listed(&'a BTreeMap<String, Digest>),
}

/// `linux/arm64` for `linux/arm64/v8`.
pub fn without_cpu_variant(platform: &str) -> &str {
    platform.match_indices('/').nth(1).map_or(platform, |(at, _)| &platform[..at])
}

impl Platforms<'_> {
    /// Hypothetical nodes have no platform, and run everything.
    pub fn include(&self, node: &Node) -> bool {
        let platform = without_cpu_variant(&node.platform);
        match self {
            _ if platform.is_empty() => true,
            Platforms::Unknown => true,
            Platforms::One(only) => *only == platform,
            Platforms::Listed(images) => images.contains_key(platform),
        }
    }

    /// Empty if they are unknown.
    pub fn names(&self) -> Vec<&str> {
        match self {
            Platforms::Unknown => Vec::new(),
            Platforms::One(only) => vec![*only],
            Platforms::Listed(images) => images.keys().map(String::as_str).collect(),
        }
    }
}

impl fmt::Display for Platforms<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(" or "))
    }
}

impl ImageRecord {
    /// The manifest for each platform, its own included.
    pub fn by_platform(&self) -> BTreeMap<String, Digest> {
        let mut images = self.variants.images.clone();
        images.extend(self.known_platform().map(|platform| (platform.to_owned(), self.digest.clone())));
        images
    }

    /// The variant for `platform`, or else the image's own manifest.
    pub fn image_for(&self, platform: &str) -> &Digest {
        self.variants.images.get(without_cpu_variant(platform)).unwrap_or(&self.digest)
    }

    /// Its manifests, and its kept source.
    pub fn all_images(&self) -> impl Iterator<Item = &Digest> {
        let source = self.provenance.as_ref().and_then(|provenance| provenance.source.as_ref());
        std::iter::once(&self.digest).chain(self.variants.images.values()).chain(source)
    }

    fn known_platform(&self) -> Option<&str> {
        Some(without_cpu_variant(&self.platform)).filter(|platform| platform.contains('/'))
    }
}

impl Release {
    /// The variant for `platform`, or else the release's own manifest.
    pub fn image_for(&self, platform: &str) -> &Digest {
        self.spec.images.get(without_cpu_variant(platform)).unwrap_or(&self.image)
    }

    /// The images that it runs with, and its kept source.
    pub fn all_images(&self) -> impl Iterator<Item = &Digest> {
        let source = self.spec.provenance.as_ref().and_then(|provenance| provenance.source.as_ref());
        self.runtime_images().chain(source)
    }

    /// Its image, the variants of that image, its stored files and the images of its sidecars.
    pub fn runtime_images(&self) -> impl Iterator<Item = &Digest> {
        let variants = self.spec.images.values().filter(|image| **image != self.image);
        std::iter::once(&self.image)
            .chain(variants)
            .chain(&self.spec.stored_files)
            .chain(self.spec.sidecar_digests())
    }
}

impl ClusterState {
    /// A release from before feature level 3 has the platform of its image's name, until that name moves.
    pub fn platforms_of<'a>(&'a self, release: &'a Release) -> Platforms<'a> {
        if !release.spec.images.is_empty() {
            return Platforms::Listed(&release.spec.images);
        }

        let named = self.images.get(&(release.app.tenant.clone(), release.image_name.clone()));
        let record = named.filter(|record| record.digest == release.image);
        record.and_then(|record| record.known_platform()).map_or(Platforms::Unknown, Platforms::One)
    }

    /// The variant of the release's image that the node runs.
    pub fn image_on<'a>(&self, release: &'a Release, node: NodeId) -> &'a Digest {
        self.nodes.get(&node).map_or(&release.image, |node| release.image_for(&node.platform))
    }

    /// The images that the node needs to run the release: its variant, the stored files and the sidecars' images.
    pub fn images_on<'a>(
        &self,
        release: &'a Release,
        node: NodeId,
    ) -> impl Iterator<Item = &'a Digest> + use<'a> {
        let platform = self.nodes.get(&node).map_or("", |node| node.platform.as_str());
        let sidecars = release.spec.sidecar_images().filter_map(|image| image.digest_for(platform));
        let sidecars: BTreeSet<&'a Digest> = sidecars.collect();
        std::iter::once(self.image_on(release, node)).chain(&release.spec.stored_files).chain(sidecars)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(digit: char) -> Digest {
        Digest::new(&format!("sha256:{}", digit.to_string().repeat(64))).unwrap()
    }

    #[test]
    fn a_record_lists_its_own_platform_and_its_variants() {
        let variants =
            Variants { images: [("linux/arm64".to_owned(), digest('b'))].into(), ..Variants::default() };
        let record = ImageRecord {
            digest: digest('a'),
            size_bytes: 1,
            platform: "linux/amd64/v2".into(),
            loaded_at: Default::default(),
            provenance: None,
            variants,
        };

        assert_eq!(Platforms::Listed(&record.by_platform()).to_string(), "linux/amd64 or linux/arm64");
        assert_eq!(record.image_for("linux/arm64/v8"), &digest('b'));
        assert_eq!(record.image_for("linux/amd64"), &digest('a'));
    }
}
