//! The on-disk image store.
//!
//! ```text
//! ROOT/blobs/sha256/HEX     manifests, configurations, layers: exactly the bytes of their digest
//! ROOT/layers/HEX/          an unpacked layer, by diff id: a lower directory for overlayfs
//!                           (also by chain id, if it inherits directories from the layers below)
//! ROOT/layers/HEX.json      its size, entry count and implied parents (`Record`)
//! ROOT/layers/HEX.split     takes the place of its blob, if it shares files with an earlier layer (`split.rs`)
//! ROOT/manifests/HEX        empty marker: the image is complete; created last, removed first
//! ROOT/indexes/HEX          the digests of the indexes from which this image was pulled
//! ROOT/tmp/                 work in progress, emptied at every start
//! ROOT/lock                 held by the one process that may write
//! ```
//! Everything is written in `tmp`, synced and renamed into place, so any entry that exists is complete. Only
//! root may access the directory, because layers contain setuid programs.
//!
//! One mutex guards the names. Publishing and GC's renames hold it; reading and writing content never do. An
//! import first pins the content that it relies on.

mod blob;
mod gc;
mod indexes;
mod read;
mod room;
mod split;
mod staging;

pub use blob::BlobWriter;
pub use gc::GcReport;
pub use read::BlobReader;
pub use room::Reclaim;
pub(crate) use staging::Staging;

use super::document::{self, Image, Layer};
use super::error::{Doing, Error, Fault};
use super::fetch::Fetches;
use super::limits::Limits;
use super::streams::digest_bytes;
use super::unpack;
use nodectl_model::ids::Digest;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

/// The image store of one node. Clones are the same store.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    root: PathBuf,
    names: Mutex<Names>,
    /// Serializes unpacking of layers lost to a crash or manual deletion, which is rare.
    repairing: Mutex<()>,
    /// Downloads in progress and their partial data.
    fetches: Fetches,
    next_temporary: AtomicU64,
    reclaimer: OnceLock<Weak<dyn Reclaim>>,
    _lock: StoreLock,
}

struct StoreLock(File);

impl Drop for StoreLock {
    /// Closing is not enough: a child process shares the lock from its fork until its exec.
    fn drop(&mut self) {
        _ = self.0.unlock();
    }
}

#[derive(Default)]
struct Names {
    pins: BTreeMap<Key, usize>,
}

/// A pinnable item.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Blob(Digest),
    Layer(Digest),
}

/// Keeps blobs and layers from being collected while it, or a clone of it, lives.
#[derive(Clone)]
pub struct Pin(#[allow(dead_code)] Arc<LeasedContent>);

impl std::fmt::Debug for Pin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pin")
    }
}

struct LeasedContent {
    store: Store,
    keys: BTreeSet<Key>,
}

impl Drop for LeasedContent {
    fn drop(&mut self) {
        let mut names = self.store.names();
        for key in &self.keys {
            if let Some(count) = names.pins.get_mut(key) {
                *count -= 1;
                if *count == 0 {
                    names.pins.remove(key);
                }
            }
        }
    }
}

/// The store's disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub images: usize,
    pub blobs: usize,
    pub blob_bytes: u64,
    pub layers: usize,
    pub unpacked_bytes: u64,
}

/// Metadata stored beside an unpacked layer, so that its size is known without a directory walk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Record {
    unpacked_bytes: u64,
    /// Of these, the bytes of hard links to the files of earlier layers.
    #[serde(default)]
    shared_bytes: u64,
    entries: u64,
    #[serde(default)]
    implied_parents: unpack::ImpliedParents,
}

impl Record {
    /// A shared file counts for the layer that had it first.
    fn own_bytes(&self) -> u64 {
        self.unpacked_bytes.saturating_sub(self.shared_bytes)
    }
}

impl Store {
    /// Opens or creates the store at `root`, and removes temporary files left by an interrupted process.
    ///
    /// # Errors
    /// Another process has it open, or the directory cannot be created or written.
    pub fn open(root: &Path) -> Result<Store, Error> {
        Self::open_inner(root).map_err(|fault| match fault {
            Fault::Io { source, .. } if source.kind() == std::io::ErrorKind::WouldBlock => {
                Error::InUse { root: root.to_owned() }
            }
            fault => fault.into_error(&root.display().to_string(), root),
        })
    }

    fn open_inner(root: &Path) -> Result<Store, Fault> {
        let opening = || format!("open the image store {}", root.display());
        DirBuilder::new().recursive(true).mode(0o700).create(root).doing(opening)?;
        let root = root.canonicalize().doing(opening)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o700)).doing(opening)?;

        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(root.join("lock"))
            .doing(opening)?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).doing(opening)?;

        for dir in ["blobs/sha256", "layers", "manifests", "indexes", "tmp"] {
            DirBuilder::new().recursive(true).mode(0o700).create(root.join(dir)).doing(opening)?;
        }
        for left in fs::read_dir(root.join("tmp")).doing(opening)? {
            remove_tree(&left.doing(opening)?.path())?;
        }

        Ok(Store(Arc::new(Inner {
            root,
            names: Mutex::default(),
            repairing: Mutex::default(),
            fetches: Fetches::default(),
            next_temporary: AtomicU64::new(0),
            reclaimer: OnceLock::new(),
            _lock: StoreLock(lock),
        })))
    }

    /// The image's documents, read and verified now.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Damaged`] if the bytes are not those of the digest.
    pub fn image(&self, manifest: &Digest) -> Result<Image, Error> {
        if !self.contains(manifest) {
            return Err(Error::NotFound(manifest.clone()));
        }

        let bytes = self.read_blob(manifest)?;
        let (parsed, config) =
            document::manifest(&bytes, "the manifest").map_err(|fault| self.damaged(manifest, fault))?;
        let config = self.read_blob(&config)?;
        // The image was checked against the limits when it was loaded; use the defaults here.
        document::image(&bytes, &parsed, &config, &Limits::default())
            .map_err(|fault| self.damaged(manifest, fault))
    }

    /// Returns the image's directories for overlayfs's `lowerdir`, top layer first. Layers are unpacked when
    /// they are loaded; a missing one is unpacked again here.
    ///
    /// A repeated layer is listed only at its top position, because overlayfs refuses duplicates. Nothing is
    /// listed below a layer with an opaque root, because overlayfs ignores that attribute on roots.
    ///
    /// # Errors
    /// As [`Store::image`], and those of unpacking.
    pub fn unpack(&self, manifest: &Digest) -> Result<Vec<PathBuf>, Error> {
        let image = self.image(manifest)?;
        let mut dirs = Vec::new();
        for (layer, chain_id) in image.layers.iter().zip(image.chain_ids()) {
            let mut dir = self.ensure_unpacked(layer, &layer.diff_id, &[])?;
            if unpack::is_opaque(&dir).map_err(|fault| self.damaged(&layer.diff_id, fault))? {
                dirs.clear();
            }
            if self.record(&layer.diff_id).implied_parents.depend_on(&dirs) {
                dir = self.ensure_unpacked(layer, &chain_id, &dirs)?;
            }
            dirs.retain(|lower| *lower != dir);
            dirs.insert(0, dir);
        }

        Ok(dirs)
    }

    /// Returns the layer directory `id`, unpacking it on top of `lower` if it does not exist.
    fn ensure_unpacked(&self, layer: &Layer, id: &Digest, lower: &[PathBuf]) -> Result<PathBuf, Error> {
        let dir = self.layer_dir(id);
        if dir.is_dir() {
            return Ok(dir);
        }

        let _one_at_a_time = self.0.repairing.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let run = || -> Result<(), Fault> {
            let staging = self.stage()?;
            staging.unpack_layer_over(layer, id, lower, &Limits::default())?;
            staging.publish(&[]).map(drop)
        };
        if !dir.is_dir() {
            run().map_err(|fault| self.damaged(&layer.blob, fault))?;
        }

        Ok(dir)
    }

    /// Lists the stored images.
    pub fn list(&self) -> Result<Vec<Digest>, Error> {
        self.names_in("manifests").map_err(|fault| fault.into_error("the image store", self.root()))
    }

    /// Whether the complete image is stored.
    pub fn contains(&self, manifest: &Digest) -> bool {
        self.mark_path(manifest).exists()
    }

    pub fn usage(&self) -> Result<Usage, Error> {
        let run = || -> Result<Usage, Fault> {
            let blobs = self.names_in("blobs/sha256")?;
            let layers = self.names_in("layers")?;
            Ok(Usage {
                images: self.names_in("manifests")?.len(),
                blobs: blobs.len(),
                blob_bytes: blobs.iter().map(|blob| self.blob_size(blob)).sum(),
                layers: layers.len(),
                unpacked_bytes: layers.iter().map(|layer| self.record(layer).own_bytes()).sum(),
            })
        };

        run().map_err(|fault| fault.into_error("the image store", self.root()))
    }

    /// Bytes of a layer when unpacked; `None` if it is not here.
    pub fn unpacked_bytes(&self, diff_id: &Digest) -> Option<u64> {
        self.layer_dir(diff_id).is_dir().then(|| self.record(diff_id).unpacked_bytes)
    }

    /// Keeps the image from being collected, for as long as the pin lives.
    ///
    /// # Errors
    /// As [`Store::image`].
    pub fn pin(&self, manifest: &Digest) -> Result<Pin, Error> {
        // Pin before reading, so that GC cannot remove what is found.
        let mark = self.pin_keys([Key::Blob(manifest.clone())].into());
        let image = self.image(manifest)?;
        let all = self.pin_keys(gc::keys_of(&image));
        drop(mark);
        self.image(manifest)?;
        Ok(all)
    }

    /// Reads and verifies a document blob.
    pub fn read_blob(&self, digest: &Digest) -> Result<Vec<u8>, Error> {
        let damaged = |reason: String| Error::Damaged { what: format!("blob {digest}"), reason };
        let file = File::open(self.blob_path(digest)).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => damaged("it is missing".to_owned()),
            _ => Error::from_io(format!("open blob {digest}"), error, self.root()),
        })?;
        let most = Limits::default().max_document_bytes;

        let mut bytes = Vec::new();
        file.take(most)
            .read_to_end(&mut bytes)
            .map_err(|error| Error::from_io(format!("read blob {digest}"), error, self.root()))?;
        match digest_bytes(&bytes) {
            actual if actual == *digest => Ok(bytes),
            actual => Err(damaged(format!("it holds {actual}"))),
        }
    }

    fn damaged(&self, digest: &Digest, fault: Fault) -> Error {
        match fault {
            Fault::Refused(reason) => Error::Damaged { what: digest.to_string(), reason },
            io => io.into_error("the image store", self.root()),
        }
    }

    pub fn root(&self) -> &Path {
        &self.0.root
    }
    pub(crate) fn fetches(&self) -> &Fetches {
        &self.0.fetches
    }
    /// Pins all of the image's blobs and layers, including those not stored yet.
    pub(crate) fn pin_all_of(&self, image: &Image) -> Pin {
        self.pin_keys(gc::keys_of(image))
    }
    pub(crate) fn pin_blob(&self, digest: &Digest) -> Pin {
        self.pin_keys([Key::Blob(digest.clone())].into())
    }
    fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.0.root.join("blobs/sha256").join(digest.hex())
    }
    fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.0.root.join("layers").join(diff_id.hex())
    }
    fn record_path(&self, diff_id: &Digest) -> PathBuf {
        self.0.root.join("layers").join(format!("{}.json", diff_id.hex()))
    }
    fn mark_path(&self, manifest: &Digest) -> PathBuf {
        self.0.root.join("manifests").join(manifest.hex())
    }

    fn blob_size(&self, digest: &Digest) -> u64 {
        fs::metadata(self.blob_path(digest)).map_or(0, |metadata| metadata.len())
    }

    /// The size of a blob for its readers, in whichever form it is stored.
    fn stored_size(&self, digest: &Digest) -> Option<u64> {
        let whole = fs::metadata(self.blob_path(digest)).ok().filter(fs::Metadata::is_file);
        whole.map(|metadata| metadata.len()).or_else(|| self.joined_size(digest))
    }

    /// A missing record reads as empty, which only understates the layer's size.
    fn record(&self, diff_id: &Digest) -> Record {
        let bytes = fs::read(self.record_path(diff_id)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Lists a directory's entries as digests, ignoring other names.
    fn names_in(&self, dir: &str) -> Result<Vec<Digest>, Fault> {
        let listing = || format!("list {dir} of the image store");
        let mut found = Vec::new();
        for entry in fs::read_dir(self.0.root.join(dir)).doing(listing)? {
            let name = entry.doing(listing)?.file_name();
            let digest = name.to_str().and_then(|hex| Digest::new(&format!("sha256:{hex}")).ok());
            found.extend(digest);
        }
        found.sort();
        Ok(found)
    }

    fn names(&self) -> MutexGuard<'_, Names> {
        // Poisoning is harmless: each count update and rename is atomic.
        self.0.names.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn pin_keys(&self, keys: BTreeSet<Key>) -> Pin {
        let mut names = self.names();
        for key in &keys {
            *names.pins.entry(key.clone()).or_default() += 1;
        }
        Pin(Arc::new(LeasedContent { store: self.clone(), keys }))
    }

    /// A directory on the store's file system that is emptied when the store is opened.
    pub fn temporary_dir(&self) -> PathBuf {
        self.0.root.join("tmp")
    }

    pub(crate) fn temporary_path(&self, purpose: &str) -> PathBuf {
        let number = self.0.next_temporary.fetch_add(1, Ordering::Relaxed);
        self.temporary_dir().join(format!("{purpose}-{number}"))
    }
}

/// Removes a file or directory tree without following links.
fn remove_tree(path: &Path) -> Result<(), Fault> {
    let removing = || format!("remove {}", path.display());
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path).doing(removing),
        Ok(_) => fs::remove_file(path).doing(removing),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).doing(removing),
    }
}

fn sync_dir(path: &Path) -> Result<(), Fault> {
    nodectl_base::durable::sync_dir(path).doing(|| format!("sync {}", path.display()))
}
