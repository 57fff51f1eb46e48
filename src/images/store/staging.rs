//! Stages new content under `tmp`. It is either published in full or deleted on drop.

use super::super::document::Layer;
use super::super::error::{Doing, Fault, refuse};
use super::super::limits::Limits;
use super::super::streams::{HashingWriter, digest_bytes, pass_layer, skip_archive};
use super::super::unpack::{Earlier, Unpacked, unpack};
use super::{Key, Pin, Record, Store, remove_tree, split, sync_dir};
use nodectl_model::ids::Digest;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// An archive is split if it shares at least this fraction of its size. Splitting costs time for all of it.
const SPLIT_SHARE_MIN: u64 = 8;
/// About the header and the padding of a file in an archive, which splitting also saves.
const ARCHIVE_ENTRY_BYTES: u64 = 768;

pub(crate) struct Staging {
    store: Store,
    dir: PathBuf,
    /// Protects the stored content that the new images rely on from GC.
    pins: Vec<Pin>,
}

impl Store {
    pub(crate) fn stage(&self) -> Result<Staging, Fault> {
        let dir = self.temporary_path("staging");
        for part in ["", "blobs", "layers", "manifests"] {
            let path = dir.join(part);
            DirBuilder::new().mode(0o700).create(&path).doing(|| format!("make {}", path.display()))?;
        }
        Ok(Staging { store: self.clone(), dir, pins: Vec::new() })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Whatever cannot be removed now is removed at the next start.
        let _ = remove_tree(&self.dir);
    }
}

impl Staging {
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Creates an anonymous file that is deleted when closed.
    pub fn scratch_file(&self) -> Result<File, Fault> {
        let path = self.dir.join("scratch");
        let making = || "make a temporary file".to_owned();
        let file = File::options().read(true).write(true).create_new(true).open(&path).doing(making)?;
        fs::remove_file(&path).doing(making)?;
        Ok(file)
    }

    /// Pins the layer's blob and returns whether the store has it.
    pub fn has_blob(&mut self, layer: &Layer) -> Result<bool, Fault> {
        self.pins.push(self.store.pin_keys([Key::Blob(layer.blob.clone())].into()));
        match self.store.stored_size(&layer.blob) {
            Some(size_bytes) if size_bytes != layer.blob_bytes => {
                refuse!(
                    "wrong size: layer {} has {size_bytes} bytes, its descriptor says {}",
                    layer.blob,
                    layer.blob_bytes
                )
            }
            size_bytes => Ok(size_bytes.is_some()),
        }
    }

    /// Pins the unpacked layer and returns whether the store has it.
    pub fn has_layer(&mut self, diff_id: &Digest) -> bool {
        self.pins.push(self.store.pin_keys([Key::Layer(diff_id.clone())].into()));
        self.store.layer_dir(diff_id).is_dir()
    }

    /// Whether the layer was staged before, as another layer of the same image.
    pub fn has_staged(&self, layer: &Layer) -> bool {
        self.blob_path(&layer.blob).exists() || self.split_path(&layer.blob).exists()
    }

    /// Adds a small blob.
    pub fn add_document(&self, digest: &Digest, bytes: &[u8]) -> Result<(), Fault> {
        debug_assert_eq!(*digest, digest_bytes(bytes));
        fs::write(self.blob_path(digest), bytes).doing(|| format!("write blob {digest}"))
    }

    /// Stores a layer's blob and, if `unpacking`, unpacks it in the same pass. Verifies both digests before
    /// anything can be published.
    pub fn add_layer(
        &self,
        layer: &Layer,
        source: impl Read,
        unpacking: bool,
        limits: &Limits,
    ) -> Result<Unpacked, Fault> {
        let making = || format!("make layer {}", layer.diff_id);
        let blob = File::create_new(self.blob_path(&layer.blob)).doing(making)?;
        self.read_layer(layer, source, Some(blob), unpacking, limits)
    }

    /// Takes the file at `path` as the layer's blob, and reads it like any other.
    pub fn adopt_layer(
        &self,
        layer: &Layer,
        path: &Path,
        unpacking: bool,
        limits: &Limits,
    ) -> Result<Unpacked, Fault> {
        let making = || format!("make layer {}", layer.diff_id);
        let blob = self.blob_path(&layer.blob);
        fs::rename(path, &blob).doing(making)?;
        self.read_layer(layer, File::open(&blob).doing(making)?, None, unpacking, limits)
    }

    /// As [`Self::adopt_layer`], for an uncompressed layer that shares its unchanged files with the `earlier` ones.
    pub fn adopt_built_layer(
        &self,
        layer: &Layer,
        path: &Path,
        earlier: &[Digest],
        limits: &Limits,
    ) -> Result<(), Fault> {
        let making = || format!("make layer {}", layer.diff_id);
        let directories: Vec<PathBuf> = earlier.iter().map(|id| self.store.layer_dir(id)).collect();
        let mut earlier = Earlier::open(&directories);
        pass_layer(layer, File::open(path).doing(making)?, None, limits, |plain| {
            self.unpack_into(&layer.diff_id, plain, &[], &mut earlier, limits)
        })?;

        let saved_bytes = earlier.shared_bytes() + earlier.shared.len() as u64 * ARCHIVE_ENTRY_BYTES;
        if saved_bytes > layer.blob_bytes / SPLIT_SHARE_MIN
            && self.split(layer, path, &earlier).doing(making)?
        {
            return Ok(());
        }
        fs::rename(path, self.blob_path(&layer.blob)).doing(making)
    }

    /// Stages the split form of an archive, unless that would not give the same bytes again.
    fn split(&self, layer: &Layer, archive: &Path, earlier: &Earlier) -> io::Result<bool> {
        let path = self.split_path(&layer.blob);
        split::write(File::open(archive)?, &earlier.shared, File::create_new(&path)?)?;

        let mut joined = HashingWriter::new(io::sink());
        split::join(File::open(&path)?, &self.layer_dir(&layer.diff_id), &mut joined)?;
        let is_exact = joined.finish().1 == layer.blob;
        if !is_exact {
            fs::remove_file(&path)?;
        }
        Ok(is_exact)
    }

    /// Checks both digests of a layer whose blob the store has.
    pub fn verify_layer(&self, layer: &Layer, limits: &Limits) -> Result<(), Fault> {
        let blob = self.store.open_blob(&layer.blob).doing(|| format!("open blob {}", layer.blob))?;
        pass_layer(layer, blob, None, limits, skip_archive)
    }

    /// Unpacks a layer whose blob the store has.
    pub fn unpack_layer(&self, layer: &Layer, limits: &Limits) -> Result<Unpacked, Fault> {
        self.unpack_layer_over(layer, &layer.diff_id, &[], limits)
    }

    /// Unpacks a stored layer into the directory `id`, taking unlisted parents from `lower`.
    pub fn unpack_layer_over(
        &self,
        layer: &Layer,
        id: &Digest,
        lower: &[PathBuf],
        limits: &Limits,
    ) -> Result<Unpacked, Fault> {
        let blob = self.store.open_blob(&layer.blob).doing(|| format!("open blob {}", layer.blob))?;
        pass_layer(layer, blob, None, limits, |plain| {
            self.unpack_into(id, plain, lower, &mut Earlier::default(), limits)
        })
    }

    fn read_layer(
        &self,
        layer: &Layer,
        source: impl Read,
        copy: Option<File>,
        unpacking: bool,
        limits: &Limits,
    ) -> Result<Unpacked, Fault> {
        pass_layer(layer, source, copy, limits, |plain| match unpacking {
            true => self.unpack_into(&layer.diff_id, plain, &[], &mut Earlier::default(), limits),
            false => skip_archive(plain).map(|()| Unpacked::default()),
        })
    }

    fn unpack_into(
        &self,
        id: &Digest,
        archive: &mut dyn Read,
        lower: &[PathBuf],
        earlier: &mut Earlier,
        limits: &Limits,
    ) -> Result<Unpacked, Fault> {
        let making = || format!("make layer {id}");
        let dir = self.layer_dir(id);
        DirBuilder::new().mode(0o700).create(&dir).doing(making)?;
        let (unpacked, implied_parents) =
            unpack(archive, File::open(&dir).doing(making)?.as_fd(), lower, earlier, limits)?;
        let record = Record {
            unpacked_bytes: unpacked.bytes,
            shared_bytes: earlier.shared_bytes(),
            entries: unpacked.entries,
            implied_parents,
        };
        let record = serde_json::to_vec(&record).map_err(io::Error::from).doing(making)?;
        fs::write(self.record_path(id), record).doing(making)?;
        Ok(unpacked)
    }

    /// Moves all staged content into the store and marks `manifests` as complete images. The returned pin
    /// covers all of it.
    pub fn publish(self, manifests: &[Digest]) -> Result<Pin, Fault> {
        let root = self.store.root().to_owned();
        for manifest in manifests {
            let mark = self.dir.join("manifests").join(manifest.hex());
            File::create(mark).doing(|| format!("mark image {manifest}"))?;
        }

        // One sync covers all written files. Only renames follow, which need no more disk space.
        let dir = File::open(&self.dir).doing(|| "open the staging directory".to_owned())?;
        rustix::fs::syncfs(&dir).doing(|| "sync the image store".to_owned())?;

        let staged = |part: &str| names_of(&self.dir.join(part));
        let layers = staged("layers")?;
        let blobs = staged("blobs")?;
        let mut names = self.store.names();

        // Records first: a directory without one appears empty, while a stray record is harmless.
        // A split archive needs its directory, and sorts after it.
        let (records, dirs): (Vec<_>, Vec<_>) = layers.into_iter().partition(|name| name.ends_with(".json"));
        for name in records.iter().chain(&dirs) {
            put(&self.dir.join("layers").join(name), &root.join("layers").join(name))?;
        }

        sync_dir(&root.join("layers"))?;
        for name in &blobs {
            put(&self.dir.join("blobs").join(name), &root.join("blobs/sha256").join(name))?;
        }

        sync_dir(&root.join("blobs/sha256"))?;
        for manifest in manifests {
            put(&self.dir.join("manifests").join(manifest.hex()), &self.store.mark_path(manifest))?;
        }
        sync_dir(&root.join("manifests"))?;

        // Pin under the same lock, so that GC cannot run between publishing and pinning.
        let digest = |hex: &String| Digest::new(&format!("sha256:{hex}")).ok();
        let mut keys: std::collections::BTreeSet<Key> =
            blobs.iter().filter_map(digest).map(Key::Blob).collect();
        keys.extend(dirs.iter().filter_map(digest).map(Key::Layer));

        for pin in &self.pins {
            keys.extend(pin.0.keys.iter().cloned());
        }
        for key in &keys {
            *names.pins.entry(key.clone()).or_default() += 1;
        }

        drop(names);
        Ok(Pin(std::sync::Arc::new(super::LeasedContent { store: self.store.clone(), keys })))
    }

    fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs").join(digest.hex())
    }
    fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join("layers").join(diff_id.hex())
    }
    fn split_path(&self, digest: &Digest) -> PathBuf {
        self.layer_dir(digest).with_extension(split::EXTENSION)
    }
    fn record_path(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join("layers").join(format!("{}.json", diff_id.hex()))
    }
}

fn names_of(dir: &Path) -> Result<Vec<String>, Fault> {
    let listing = || format!("list {}", dir.display());
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).doing(listing)? {
        names.extend(entry.doing(listing)?.file_name().into_string());
    }
    names.sort();
    Ok(names)
}

/// Renames into place unless the same content is there already, from another load. Only
/// called under the store's lock.
fn put(from: &Path, to: &Path) -> Result<(), Fault> {
    if to.exists() {
        return Ok(());
    }
    fs::rename(from, to).doing(|| format!("put {} in place", to.display()))
}
