//! Garbage-collects blobs and layers that no image in use references.

use super::super::document::Image;
use super::super::error::{Doing, Error, Fault};
use super::{Key, Store, remove_tree, sync_dir};
use nodectl_model::ids::Digest;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

/// The result of a garbage collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcReport {
    pub images_removed: usize,
    pub blobs_removed: usize,
    pub layers_removed: usize,
    /// Blobs and unpacked layers together.
    pub bytes_freed: u64,
}

impl Store {
    /// Removes blobs and layers that no image of `roots` reaches. A root may also be a single blob.
    ///
    /// `roots` is called with publishing blocked, after the pins are read. An image being loaded is therefore
    /// either still pinned or already recorded by its owner and returned by `roots`. `roots` must not call
    /// the store.
    ///
    /// # Errors
    /// A damaged root aborts the collection with nothing removed, because its references are unknown. Roots
    /// that are not on this machine are ignored.
    pub fn gc(&self, roots: impl FnOnce() -> BTreeSet<Digest>) -> Result<GcReport, Error> {
        self.fetches().forget_parts();
        let mut trash = Vec::new();
        let report = self.move_unreached(roots, &mut trash);
        // The slow part, without the lock.
        for path in trash {
            remove_tree(&path).map_err(|fault| fault.into_error("the image store", self.root()))?;
        }
        report
    }

    /// Reports what [`Store::gc`] would remove, without removing it.
    ///
    /// # Errors
    /// As [`Store::gc`].
    pub fn gc_plan(&self, roots: impl FnOnce() -> BTreeSet<Digest>) -> Result<GcReport, Error> {
        let names = self.names();
        let keep = self.reached(&names, roots)?;
        let to_error = |fault: Fault| fault.into_error("the image store", self.root());
        self.move_others(&keep, None).map_err(to_error)
    }

    fn reached(
        &self,
        names: &super::Names,
        roots: impl FnOnce() -> BTreeSet<Digest>,
    ) -> Result<BTreeSet<Key>, Error> {
        let mut keep: BTreeSet<Key> = names.pins.keys().cloned().collect();
        // A pinned image may have gained directories since it was pinned: see `Store::unpack`.
        for key in names.pins.keys() {
            if let Key::Blob(digest) = key
                && let Ok(image) = self.image(digest)
            {
                keep.extend(keys_of(&image));
            }
        }

        for root in roots() {
            if self.contains(&root) {
                keep.extend(keys_of(&self.image(&root)?));
            }
            keep.insert(Key::Blob(root));
        }

        Ok(keep)
    }

    fn move_unreached(
        &self,
        roots: impl FnOnce() -> BTreeSet<Digest>,
        trash: &mut Vec<PathBuf>,
    ) -> Result<GcReport, Error> {
        let names = self.names();
        let keep = self.reached(&names, roots)?;
        let to_error = |fault: Fault| fault.into_error("the image store", self.root());
        self.move_others(&keep, Some(trash)).map_err(to_error)
    }

    /// Lists the moved files in `trash`; without one, only counts. Creates nothing, since the disk may be full.
    fn move_others(
        &self,
        keep: &BTreeSet<Key>,
        mut trash: Option<&mut Vec<PathBuf>>,
    ) -> Result<GcReport, Fault> {
        let mut report = GcReport::default();
        let mut throw_away = |path: PathBuf| -> Result<(), Fault> {
            let Some(trash) = &mut trash else { return Ok(()) };
            let moved = self.temporary_path("trash");
            trash.push(moved.clone());
            match fs::rename(&path, moved) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                result => result.doing(|| format!("remove {}", path.display())),
            }
        };

        // Durably remove markers first, so that an image without its blobs never appears complete.
        for manifest in self.names_in("manifests")? {
            if !keep.contains(&Key::Blob(manifest.clone())) {
                throw_away(self.mark_path(&manifest))?;
                throw_away(self.indexes_path(&manifest))?;
                report.images_removed += 1;
            }
        }

        sync_dir(&self.root().join("manifests"))?;
        for blob in self.names_in("blobs/sha256")? {
            if !keep.contains(&Key::Blob(blob.clone())) {
                report.bytes_freed += self.blob_size(&blob);
                throw_away(self.blob_path(&blob))?;
                report.blobs_removed += 1;
            }
        }

        for layer in self.names_in("layers")? {
            let split = self.split_path(&layer);
            let holds_blob = keep.contains(&Key::Blob(layer.clone())) && split.exists();
            if !keep.contains(&Key::Layer(layer.clone())) && !holds_blob {
                report.bytes_freed += self.record(&layer).own_bytes();
                throw_away(split)?;
                throw_away(self.layer_dir(&layer))?;
                throw_away(self.record_path(&layer))?;
                report.layers_removed += 1;
            }
        }

        Ok(report)
    }
}

/// The keys of all of an image's blobs and layers.
pub(super) fn keys_of(image: &Image) -> BTreeSet<Key> {
    let documents = [&image.manifest, &image.config_digest].map(|digest| Key::Blob(digest.clone()));
    let layers = image.layers.iter();
    let layers = layers.flat_map(|layer| [Key::Blob(layer.blob.clone()), Key::Layer(layer.diff_id.clone())]);
    documents.into_iter().chain(layers).chain(image.chain_ids().map(Key::Layer)).collect()
}
