//! Stores the result of a build: the layers of a base image followed by new ones.

use super::super::document::Layer;
use super::super::error::{Doing, Error, Fault};
use super::super::limits::Limits;
use super::super::store::{Staging, Store};
use super::super::streams::{BUFFER_BYTES, Compression, HashingWriter};
use super::Imported;
use nodectl_model::ids::Digest;
use serde_json::{Value, json};
use std::io::{self, BufWriter, Write};

type WriteArchive<'a> = Box<dyn Fn(&mut dyn Write) -> io::Result<()> + 'a>;

pub struct NewLayer<'a> {
    /// Digest and size from an earlier export. If the store still has that layer, nothing is written.
    pub known: Option<(Digest, u64)>,
    /// Writes the uncompressed archive.
    pub write: WriteArchive<'a>,
}

impl Store {
    /// Creates an image. `configuration` lacks only `rootfs`; the caller keeps `base` pinned.
    pub fn extend(
        &self,
        base: &[Layer],
        new: &[NewLayer<'_>],
        configuration: Value,
    ) -> Result<Imported, Error> {
        self.extend_sharing(base, new, &[], configuration)
    }

    /// As [`Store::extend`], but does not store again the files that the `earlier` layers have at the same path.
    ///
    /// Those layers must belong to the same app, because a container can see that a file has other links.
    pub fn extend_sharing(
        &self,
        base: &[Layer],
        new: &[NewLayer<'_>],
        earlier: &[Digest],
        mut configuration: Value,
    ) -> Result<Imported, Error> {
        let limits = Limits::default();
        let mut store = || {
            let mut staging = self.stage()?;
            let is_reused = |id: &Digest| new.iter().flat_map(|it| &it.known).any(|(known, _)| known == id);
            let mut replaced = earlier.to_vec();
            replaced.retain(|id| !is_reused(id) && staging.has_layer(id));

            let mut layers = base.to_vec();
            for layer in new {
                layers.push(self.stage_new_layer(&mut staging, layer, &replaced, &limits)?);
            }
            let diff_ids: Vec<_> = layers.iter().map(|layer| layer.diff_id.as_str()).collect();
            configuration["rootfs"] = json!({ "type": "layers", "diff_ids": diff_ids });
            super::assemble::publish(staging, &layers, configuration.to_string().into_bytes(), &limits)
        };

        let imported = store().map_err(|fault| fault.into_error("the built image", self.root()))?;
        Ok(Imported { pin: self.pin(&imported.manifest)?, ..imported })
    }

    fn stage_new_layer(
        &self,
        staging: &mut Staging,
        new: &NewLayer<'_>,
        replaced: &[Digest],
        limits: &Limits,
    ) -> Result<Layer, Fault> {
        if let Some(layer) = new.known.clone().map(uncompressed)
            && is_stored(staging, &layer)?
        {
            return Ok(layer);
        }

        let writing = || "write a layer".to_owned();
        let file = tempfile::NamedTempFile::new_in(self.root().join("tmp")).doing(writing)?;
        let mut output = HashingWriter::new(BufWriter::with_capacity(BUFFER_BYTES, file.as_file()));
        (new.write)(&mut output).doing(writing)?;
        let (mut buffer, digest, size_bytes) = output.finish();
        buffer.flush().doing(writing)?;

        let layer = uncompressed((digest, size_bytes));
        if !is_stored(staging, &layer)? {
            self.make_room(size_bytes);
            staging.adopt_built_layer(&layer, file.path(), replaced, limits)?;
        }

        Ok(layer)
    }
}

fn is_stored(staging: &mut Staging, layer: &Layer) -> Result<bool, Fault> {
    Ok(staging.has_blob(layer)? && staging.has_layer(&layer.diff_id) || staging.has_staged(layer))
}

fn uncompressed((digest, blob_bytes): (Digest, u64)) -> Layer {
    Layer { blob: digest.clone(), blob_bytes, diff_id: digest, compression: Compression::None }
}
