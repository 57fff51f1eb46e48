//! Reads OCI image layouts, as directories or archives (OCI image-spec, image-layout.md). Archives from
//! Docker 25 and later are layouts too.

use super::super::document;
use super::super::error::{Error, Fault, shown};
use super::super::limits::Limits;
use super::super::name::ImageName;
use super::super::platform::Platform;
use super::super::source::Source;
use super::select::{Selector, annotation};
use super::{LayerSource, Problem, SourceImage, archive_name};
use nodectl_model::ids::Digest;
use oci_spec::image::Descriptor;
use serde::Deserialize;
use std::collections::BTreeMap;

const REF_NAME: &str = "org.opencontainers.image.ref.name";
const IMAGE_NAME: &str = "io.containerd.image.name";

#[derive(Deserialize)]
struct LayoutFile {
    #[serde(rename = "imageLayoutVersion")]
    version: String,
}

/// An image's name in the top-level index: a full name or a bare tag.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Label {
    name: Option<String>,
    tag: Option<String>,
}

/// The images of a layout that `machine` runs.
pub(super) fn find(
    machine: &Platform,
    source: &Source,
    layout: &[u8],
    index: &[u8],
    limits: &Limits,
) -> Result<Vec<SourceImage>, Problem> {
    let layout: LayoutFile = document::json(layout, "oci-layout")?;
    if !layout.version.starts_with("1.") {
        return Err(Fault::Refused(format!(
            "layout version {} is not supported",
            shown(layout.version.as_bytes())
        ))
        .into());
    }

    let index = document::parse_root_index(index)?;
    let mut groups: BTreeMap<Label, Vec<Descriptor>> = BTreeMap::new();
    for descriptor in index.manifests() {
        groups.entry(label(descriptor)?).or_default().push(descriptor.clone());
    }

    let read = |digest: &Digest, _| source.read_document(&blob_name(digest), limits);
    let mut selector = Selector::new(machine, &read, limits);
    let mut found: BTreeMap<Digest, SourceImage> = BTreeMap::new();
    for (label, descriptors) in groups {
        // A name means one image; entries without one may be several different images.
        let wanted = if label.name.is_some() { 1 } else { usize::MAX };
        for mut one in selector.select(&descriptors, wanted)? {
            for layer in &one.image.layers {
                let member = source.open_member(&blob_name(&layer.blob), limits)?;
                one.layers.push(member.map_or(LayerSource::Absent, LayerSource::Member));
            }
            // The same image under several names is one image.
            let image = found.entry(one.image.manifest.clone()).or_insert(one);
            image.names.extend(label.name.clone());
            image.names.sort();
            image.names.dedup();
            image.tag = image.tag.take().or(label.tag.clone());
        }
    }

    if found.is_empty() {
        return Err(selector.into_problem());
    }

    Ok(found.into_values().collect())
}

fn blob_name(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn label(descriptor: &Descriptor) -> Result<Label, Fault> {
    if let Some(name) = annotation(descriptor, IMAGE_NAME) {
        return Ok(Label { name: Some(archive_name(name)?), tag: None });
    }

    Ok(match annotation(descriptor, REF_NAME) {
        // By the specification this is a tag, in practice often a whole name.
        // It may also be text that is neither; the image is then named like an unnamed one.
        Some(text) if text.contains([':', '/']) => Label { name: archive_name(text).ok(), tag: None },
        Some(text) => {
            let is_tag = ImageName::parse(&format!("x:{text}")).is_ok();
            Label { name: None, tag: is_tag.then(|| text.to_owned()) }
        }
        None => Label::default(),
    })
}

impl Problem {
    pub fn into_error(self, subject: &str, store: &std::path::Path) -> Error {
        match self {
            Problem::Fault(fault) => fault.into_error(subject, store),
            Problem::WrongPlatform { machine, available } => {
                Error::WrongPlatform { what: subject.to_owned(), machine, available }
            }
        }
    }
}
