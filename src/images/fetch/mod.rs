//! Fetches an image from other nodes by digest, with the same validation as an imported archive.
//!
//! ```text
//! manifest ─► configuration ─► layers, some at a time: blob.rs fetches and verifies a blob whole,
//!          then it is unpacked, published and pinned; the image's marker is written last
//! ```
//! An image exists only once it has its marker, so no partial image is visible. Layers fetched before a
//! failure are not fetched again. The caller provides the transport to peers.

mod blob;
mod directory;

pub(crate) use blob::Fetches;

use super::document::{self, Image, Layer};
use super::error::{Doing, Error, Fault, refuse};
use super::import::{DocumentKind, check_sum, select_one};
use super::limits::Limits;
use super::platform::Platform;
use super::store::{Pin, Store};
use super::unpack::Unpacked;
use blob::BlobFetch;
use nodectl_model::ids::Digest;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, Mutex};
use std::thread;

/// Concurrent layers, so that downloads overlap with unpacking.
const WORKERS_MAX: usize = 3;

type LayerFilter<'a> = dyn Fn(&Layer) -> bool + Sync + 'a;

/// A node that may have blobs.
pub trait Peer: Send + Sync {
    /// A unique display name, such as `node-2 (zone b)`.
    fn name(&self) -> String;

    /// Opens the blob at `offset`. Reads block, and time out if no data arrives.
    ///
    /// # Errors
    /// The peer lacks the blob or is unreachable.
    fn open(&self, digest: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>>;
}

/// An image that is now in the store.
#[derive(Clone, Debug)]
pub struct Fetched {
    pub image: Image,
    /// Keeps it from [`Store::gc`]; see [`super::Imported`].
    pub pin: Pin,
}

impl Store {
    /// Ensures that the image is stored and unpacked, fetching missing blobs from `peers` in order. Calls
    /// `progress` with the size of each chunk received.
    ///
    /// # Errors
    /// [`Error::NoSource`] lists the peers tried, and [`Error::Refused`] means an invalid image.
    /// [`Error::DiskFull`] and the others are local failures.
    pub fn fetch(
        &self,
        manifest: &Digest,
        peers: &[Arc<dyn Peer>],
        limits: &Limits,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Fetched, Error> {
        if let Ok(pin) = self.pin(manifest) {
            return Ok(Fetched { image: self.image(manifest)?, pin });
        }

        let asking = BlobFetch::new(self, peers, limits, progress);
        let subject = format!("image {manifest}");
        let refused = |fault: Fault| fault.into_error(&subject, self.root());

        // Pin before checking for content, so that GC cannot remove what is found.
        let _manifest = self.pin_blob(manifest);
        let documents = asking.documents(manifest, &subject)?;
        let pin = self.pin_all_of(&documents.image);
        asking.layers(&documents.image, &subject, &|_| false)?;

        let publish = || -> Result<Pin, Fault> {
            let staging = self.stage()?;
            staging.add_document(&documents.image.config_digest, &documents.config_bytes)?;
            staging.add_document(manifest, &documents.manifest_bytes)?;
            staging.publish(std::slice::from_ref(manifest))
        };
        drop(publish().map_err(refused)?);

        Ok(Fetched { image: documents.image, pin })
    }

    /// Stores and unpacks the image's layers. Those for which `must_read` holds are verified even if they are
    /// unpacked already.
    pub(crate) fn fetch_layers(
        &self,
        image: &Image,
        peers: &[Arc<dyn Peer>],
        must_read: &LayerFilter<'_>,
    ) -> Result<(), Error> {
        let (limits, subject) = (Limits::default(), format!("image {}", image.manifest));
        let _pin = self.pin_all_of(image);
        BlobFetch::new(self, peers, &limits, &|_| {}).layers(image, &subject, must_read)
    }

    /// Pins a single blob, after fetching it from `peers` if it is not here.
    pub fn fetch_blob(&self, digest: &Digest, peers: &[Arc<dyn Peer>]) -> Result<Pin, Error> {
        let pin = self.pin_blob(digest);
        if self.has_blob(digest) {
            return Ok(pin);
        }

        let slot = self.fetches().slot(digest);
        let mut slot = slot.lock();
        // Another fetch may have held the slot.
        if self.has_blob(digest) {
            return Ok(pin);
        }

        // The document limit is the one that bounds a download of unknown size.
        let limits = Limits { max_document_bytes: Limits::default().max_archive_bytes, ..Limits::default() };
        let part = BlobFetch::new(self, peers, &limits, &|_| {}).download(digest, None, &mut slot)?;
        self.publish_blob(digest, part.path())
    }

    /// The image for `machine` of the manifest or index `root`, from documents here or on `peers`.
    pub fn select_image(
        &self,
        machine: &Platform,
        root: &Digest,
        peers: &[Arc<dyn Peer>],
    ) -> Result<Image, Error> {
        let limits = Limits::default();
        let read = |digest: &Digest, _: DocumentKind| -> Result<Option<Vec<u8>>, Fault> {
            let reading = || format!("read {digest}");
            let _pin = self.fetch_blob(digest, peers).map_err(io::Error::other).doing(reading)?;
            let mut bytes = Vec::new();
            self.open_blob(digest)
                .doing(reading)?
                .take(limits.max_document_bytes)
                .read_to_end(&mut bytes)
                .doing(reading)?;
            Ok(Some(bytes))
        };

        let found = select_one(&self.read_blob(root)?, machine, &read, &limits);
        Ok(found.map_err(|problem| problem.into_error("the image", self.root()))?.image)
    }

    /// Reads the image's documents from the store or from `peers`, without storing them.
    ///
    /// # Errors
    /// As [`Store::fetch`].
    pub fn look_up(
        &self,
        manifest: &Digest,
        peers: &[Arc<dyn Peer>],
        limits: &Limits,
    ) -> Result<Image, Error> {
        match self.image(manifest) {
            Err(Error::NotFound(_) | Error::Damaged { .. }) => {}
            found => return found,
        }
        let asking = BlobFetch::new(self, peers, limits, &|_| {});
        Ok(asking.documents(manifest, &format!("image {manifest}"))?.image)
    }
}

/// An image's manifest and configuration, before any layer is read.
struct Documents {
    image: Image,
    manifest_bytes: Vec<u8>,
    config_bytes: Vec<u8>,
}

impl BlobFetch<'_> {
    fn documents(&self, manifest: &Digest, subject: &str) -> Result<Documents, Error> {
        let refused = |fault: Fault| fault.into_error(subject, self.store.root());
        let manifest_bytes = self.document(manifest, None)?;
        let (parsed, config) = document::manifest(&manifest_bytes, "the manifest").map_err(refused)?;
        let size = document::pointer(parsed.config()).map_err(refused)?.1;
        if size > self.limits.max_document_bytes {
            let most = self.limits.max_document_bytes;
            let reason = format!("its configuration has {size} bytes; the limit is {most}");
            return Err(Error::Refused { what: subject.to_owned(), reason });
        }

        let config_bytes = self.document(&config, Some(size))?;
        if config_bytes.len() as u64 != size {
            let reason = format!(
                "wrong size: blob {config} has {} bytes, its descriptor says {size}",
                config_bytes.len()
            );
            return Err(Error::Refused { what: subject.to_owned(), reason });
        }

        let image = document::image(&manifest_bytes, &parsed, &config_bytes, self.limits).map_err(refused)?;
        Ok(Documents { image, manifest_bytes, config_bytes })
    }

    /// Returns a small blob, from the store if it has an intact copy.
    fn document(&self, digest: &Digest, size: Option<u64>) -> Result<Vec<u8>, Error> {
        if self.store.has_blob(digest) {
            match self.store.read_blob(digest) {
                Err(Error::Damaged { .. }) => self.store.discard_blob(digest),
                read => return read,
            }
        }

        let slot = self.store.fetches().slot(digest);
        let part = self.download(digest, size, &mut slot.lock())?;
        std::fs::read(part.path())
            .map_err(|error| Error::from_io(format!("read blob {digest}"), error, self.store.root()))
    }

    /// Fetches the missing layers. Completed layers are kept even if others fail.
    fn layers(&self, image: &Image, subject: &str, must_read: &LayerFilter<'_>) -> Result<(), Error> {
        let refused = |fault: Fault| fault.into_error(subject, self.store.root());
        let layers = distinct(image, self.limits).map_err(refused)?;
        let workers = layers.len().min(WORKERS_MAX);
        self.store.make_room_for(image.layers.iter());

        let queue = Mutex::new(layers.into_iter());
        let next = || queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).next();
        let sum = Mutex::new(Unpacked::default());
        let work = || -> Result<(), Error> {
            while let Some(layer) = next() {
                let done = self.layer(layer, subject, must_read(layer)).and_then(|unpacked| {
                    let mut sum = sum.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
                    sum.bytes = sum.bytes.saturating_add(unpacked.bytes);
                    sum.entries = sum.entries.saturating_add(unpacked.entries);
                    check_sum(*sum, self.limits).map_err(refused)
                });
                if done.is_err() {
                    // The others stop at their next layer.
                    while next().is_some() {}
                    return done;
                }
            }

            Ok(())
        };

        thread::scope(|scope| {
            let handles: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
            let results: Vec<_> = handles.into_iter().map(|handle| handle.join()).collect();
            for result in results {
                result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(())
        })
    }

    fn layer(&self, layer: &Layer, subject: &str, must_read: bool) -> Result<Unpacked, Error> {
        let refused = |fault: Fault| {
            fault.within(format_args!("layer {}", layer.blob)).into_error(subject, self.store.root())
        };
        let slot = self.store.fetches().slot(&layer.blob);
        let mut slot = slot.lock();

        // Check only after taking the lock: another fetch may have just stored the layer.
        let mut staging = self.store.stage().map_err(refused)?;
        let has_dir = staging.has_layer(&layer.diff_id);
        if staging.has_blob(layer).map_err(refused)? {
            if has_dir {
                if must_read {
                    staging.verify_layer(layer, self.limits).map_err(refused)?;
                }
                return Ok(Unpacked::default());
            }

            match staging.unpack_layer(layer, self.limits) {
                Ok(unpacked) => {
                    staging.publish(&[]).map_err(refused)?;
                    return Ok(unpacked);
                }
                Err(Fault::Refused(_)) if !self.store.is_sound(&layer.blob)? => {
                    self.store.discard_blob(&layer.blob);
                    staging = self.store.stage().map_err(refused)?;
                }
                Err(fault) => return Err(refused(fault)),
            }
        }

        let part = self.download(&layer.blob, Some(layer.blob_bytes), &mut slot)?;
        let add = || -> Result<Unpacked, Fault> {
            let unpacked = staging.adopt_layer(layer, part.path(), !has_dir, self.limits)?;
            staging.publish(&[])?;
            Ok(unpacked)
        };
        add().map_err(refused)
    }
}

/// The image's layers, deduplicated by blob.
fn distinct<'a>(image: &'a Image, limits: &Limits) -> Result<Vec<&'a Layer>, Fault> {
    let mut seen: BTreeMap<&Digest, &Layer> = BTreeMap::new();
    let mut layers = Vec::new();
    for layer in &image.layers {
        if layer.blob_bytes > limits.max_archive_bytes {
            let most = limits.max_archive_bytes;
            refuse!("layer {} has {} bytes; the limit is {most}", layer.blob, layer.blob_bytes);
        }
        match seen.insert(&layer.blob, layer) {
            None => layers.push(layer),
            Some(previous) if !previous.conflicts_with(layer) => {}
            Some(_) => {
                refuse!("layer {} is listed twice with conflicting sizes or diff ids", layer.blob)
            }
        }
    }

    Ok(layers)
}
