//! Imports an image whose blobs are read on demand. Layers are unpacked as they arrive, and as
//! with an archive, a failure leaves the store unchanged.

use super::super::error::{Doing, Error, Fault};
use super::super::limits::Limits;
use super::super::platform::Platform;
use super::super::store::Store;
use super::select::{DocumentKind, select_one};
use super::{Imported, LayerSource, Problem, Progress, Reuse};
use nodectl_model::ids::Digest;
use std::io::{self, Read};
use std::sync::Arc;

/// A source of blobs. The import verifies everything that it returns.
pub(crate) trait BlobSource: Send + Sync {
    /// A manifest, index or configuration; `None` if the source lacks it.
    fn document(&self, digest: &Digest, kind: DocumentKind) -> io::Result<Option<Vec<u8>>>;

    /// A reader of at most `size_bytes` of a layer.
    fn layer(&self, digest: &Digest, size_bytes: u64) -> io::Result<Box<dyn Read + '_>>;
}

impl Store {
    /// Imports the image for `machine` of the manifest or index `root`. `subject` names it in errors.
    pub(crate) fn import_from(
        &self,
        machine: &Platform,
        subject: &str,
        root: &[u8],
        source: Arc<dyn BlobSource>,
        reuse: &Reuse,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Imported, Error> {
        let limits = Limits::default();
        let mut run = || -> Result<Imported, Problem> {
            let read =
                |digest: &Digest, kind| source.document(digest, kind).doing(|| format!("read {digest}"));
            let mut found = select_one(root, machine, &read, &limits)?;
            if found.image.size_bytes > limits.max_archive_bytes {
                let reason = format!("it is larger than the limit of {} bytes", limits.max_archive_bytes);
                return Err(Fault::Refused(reason).into());
            }
            found.layers = vec![LayerSource::Remote(source.clone()); found.image.layers.len()];
            let reusable = self.reusable_layers(reuse);
            Ok(super::store_images(self.stage()?, vec![found], &limits, &reusable, progress)?.remove(0))
        };

        run().map_err(|problem| problem.into_error(subject, self.root()))
    }
}
