//! Limits the stored layers that an import may use without reading them.
//!
//! The store is shared, and keeps a layer under its digest and its diff id. If naming either were
//! enough, anyone who learnt one could put that layer into an image of their own.

use super::super::document::{Image, Layer};
use super::super::error::Error;
use super::super::fetch::Peer;
use super::super::store::Store;
use nodectl_model::ids::Digest;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The layers that the importer need not supply. It must prove that it has any other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reuse {
    Any,
    /// The layers of those of these images that this store has.
    LayersOf(BTreeSet<Digest>),
}

/// Pairs of a blob's digest and its diff id; `None` is every layer.
pub(super) struct ReusableLayers(Option<BTreeSet<(Digest, Digest)>>);

impl ReusableLayers {
    pub fn contains(&self, layer: &Layer) -> bool {
        self.0.as_ref().is_none_or(|pairs| pairs.contains(&(layer.blob.clone(), layer.diff_id.clone())))
    }
}

impl Store {
    pub(super) fn reusable_layers(&self, reuse: &Reuse) -> ReusableLayers {
        let Reuse::LayersOf(images) = reuse else { return ReusableLayers(None) };
        let layers = images.iter().filter_map(|image| self.image(image).ok()).flat_map(|image| image.layers);
        ReusableLayers(Some(layers.map(|layer| (layer.blob, layer.diff_id)).collect()))
    }

    /// Checks that the blobs of a pushed image have the diff ids that its configuration claims.
    /// [`Store::fetch`] does not, for a layer that is unpacked already. New layers are unpacked in the
    /// same pass, so that the fetch need not read them again.
    pub fn verify_layers(&self, image: &Image, reuse: &Reuse, peers: &[Arc<dyn Peer>]) -> Result<(), Error> {
        let reusable = self.reusable_layers(reuse);
        self.fetch_layers(image, peers, &|layer| !reusable.contains(layer))
    }
}
