//! Imports images: verifies and unpacks a source into the store. A failed import leaves the store
//! unchanged.
//!
//! ```text
//! source.rs ─► docker.rs / oci.rs: find the images and validate their documents
//!           ─► layers, several at a time: hash, copy, inflate, hash, unpack in one pass
//!           ─► staging.rs: one sync, then rename into place, the image's marker last
//! ```

mod assemble;
mod docker;
pub(super) mod extend;
mod layers;
mod oci;
mod remote;
mod reuse;
mod select;

use super::document::Image;
use super::error::{Error, Fault, refuse, shown};
use super::limits::Limits;
use super::name;
use super::platform::Platform;
use super::source::{Member, NO_IMAGE, Source};
use super::store::{Pin, Staging, Store};
use nodectl_model::ids::Digest;
use std::path::Path;
use std::sync::Arc;

pub use assemble::LayerWriter;
pub(crate) use layers::check_sum;
pub(crate) use remote::BlobSource;
use reuse::ReusableLayers;
pub use reuse::Reuse;
pub(crate) use select::DocumentKind;
pub(super) use select::select_one;

/// The progress of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Layers to unpack, excluding those already in the store.
    pub layers: usize,
    pub layers_done: usize,
    /// Size of those layers in the source.
    pub bytes: u64,
    pub bytes_done: u64,
}

/// An image that is now in the store.
#[derive(Clone, Debug)]
pub struct Imported {
    /// The names in the archive in their normal form, such as `shop:1`; may be empty.
    pub names: Vec<String>,
    /// A layout may give a tag without a name.
    pub tag: Option<String>,
    pub manifest: Digest,
    pub platform: Platform,
    /// Manifest, configuration and layers as they are stored.
    pub size_bytes: u64,
    /// Keeps the image from [`Store::gc`] until its owner has recorded it. Drop it only
    /// after that.
    pub pin: Pin,
}

/// An image in a source, its documents verified, its layers not yet read.
pub(super) struct SourceImage {
    pub image: Image,
    pub manifest_bytes: Vec<u8>,
    pub config_bytes: Vec<u8>,
    /// Parallel to `image.layers`.
    pub layers: Vec<LayerSource>,
    pub names: Vec<String>,
    pub tag: Option<String>,
}

#[derive(Clone)]
pub(super) enum LayerSource {
    Member(Member),
    Remote(Arc<dyn BlobSource>),
    /// Listed but missing from the source. The store may have it.
    Absent,
}

/// A fault, or an image for other machines.
pub(super) enum Problem {
    Fault(Fault),
    WrongPlatform { machine: Platform, available: Vec<Platform> },
}

impl From<Fault> for Problem {
    fn from(fault: Fault) -> Self {
        Problem::Fault(fault)
    }
}

impl Store {
    /// Loads every image in `source` that this machine can run. The source is a `docker save` archive or an
    /// OCI layout (archive or directory). Archives may be compressed with gzip or zstd. Layers are unpacked
    /// now, so that a deployment need not wait for that.
    ///
    /// # Errors
    /// [`Error::Refused`] means an invalid source, and [`Error::WrongPlatform`] lists the platforms it has.
    /// [`Error::DiskFull`] and the others are local failures. Nothing from the source is kept after an error.
    pub fn import(
        &self,
        source: &Path,
        limits: &Limits,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Imported>, Error> {
        self.import_reusing(&source.display().to_string(), source, limits, &Reuse::Any, progress)
    }

    /// As [`Store::import`], but the source must supply every layer outside `reuse`. `subject` names
    /// the source in errors.
    pub fn import_reusing(
        &self,
        subject: &str,
        source: &Path,
        limits: &Limits,
        reuse: &Reuse,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Imported>, Error> {
        self.import_for(&Platform::of_this_machine(), subject, source, limits, reuse, progress)
    }

    /// As [`Store::import_reusing`], for the images that `machine` can run.
    pub fn import_for(
        &self,
        machine: &Platform,
        subject: &str,
        source: &Path,
        limits: &Limits,
        reuse: &Reuse,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Imported>, Error> {
        let mut run = || -> Result<Vec<Imported>, Problem> {
            let staging = self.stage()?;
            let source = Source::open(source, limits, || staging.scratch_file())?;
            let found = find(machine, &source, limits)?;
            Ok(store_images(staging, found, limits, &self.reusable_layers(reuse), progress)?)
        };
        run().map_err(|problem| problem.into_error(subject, self.root()))
    }
}

/// Unpacks the missing layers and publishes all images at once.
fn store_images(
    mut staging: Staging,
    found: Vec<SourceImage>,
    limits: &Limits,
    reusable: &ReusableLayers,
    progress: &mut dyn FnMut(Progress),
) -> Result<Vec<Imported>, Fault> {
    layers::stage(&mut staging, &found, limits, reusable, progress)?;
    for one in &found {
        staging.add_document(&one.image.config_digest, &one.config_bytes)?;
        staging.add_document(&one.image.manifest, &one.manifest_bytes)?;
    }
    let manifests: Vec<_> = found.iter().map(|one| one.image.manifest.clone()).collect();
    let pin = staging.publish(&manifests)?;
    Ok(found.into_iter().map(|one| one.into_imported(&pin)).collect())
}

impl SourceImage {
    fn into_imported(self, pin: &Pin) -> Imported {
        Imported {
            names: self.names,
            tag: self.tag,
            manifest: self.image.manifest,
            platform: self.image.platform,
            size_bytes: self.image.size_bytes,
            pin: pin.clone(),
        }
    }
}

fn find(machine: &Platform, source: &Source, limits: &Limits) -> Result<Vec<SourceImage>, Problem> {
    let layout = source.read_document("oci-layout", limits)?;
    let index = source.read_document("index.json", limits)?;
    let saved = source.read_document("manifest.json", limits)?;
    match (layout, index, saved) {
        // Docker 25 and later write both formats; the layout has more information.
        (Some(layout), Some(index), _) => oci::find(machine, source, &layout, &index, limits),
        (_, _, Some(saved)) => Ok(docker::find(source, &saved, limits)?),
        (None, Some(_), None) => {
            Err(Fault::Refused("it has an index.json and no oci-layout file".to_owned()).into())
        }
        (Some(_), None, None) => {
            Err(Fault::Refused("it has an oci-layout file and no index.json".to_owned()).into())
        }
        (None, None, None) => Err(Fault::Refused(format!(
            "it holds no image: neither manifest.json (docker save) nor oci-layout and index.json (OCI \
             layout); {NO_IMAGE}"
        ))
        .into()),
    }
}

fn archive_name(text: &str) -> Result<String, Fault> {
    match name::normalise(text) {
        Ok(name) => Ok(name),
        Err(error) => refuse!("it names an image {}, which {}", shown(text.as_bytes()), error.problem),
    }
}
