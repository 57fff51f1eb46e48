//! Writes images as a tar archive that is both an OCI layout and a `docker save` archive, like
//! those of Docker 25 and later. Blobs are copied byte for byte, so digests survive a round trip.

use super::document::{self, OCI_INDEX};
use super::error::Error;
use super::name::ImageName;
use super::store::Store;
use super::streams::BUFFER_BYTES;
use nodectl_model::ids::Digest;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Write;

const BLOCK_BYTES: u64 = 512;

impl Store {
    /// Writes the named manifests and their blobs. The caller keeps the images pinned.
    pub fn export(&self, images: &[(ImageName, Digest)], output: &mut dyn Write) -> Result<(), Error> {
        let (mut index, mut listing, mut blobs) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (name, manifest) in images {
            let image = self.image(manifest)?;
            let descriptor = document::describe(&self.read_blob(manifest)?)
                .map_err(|fault| fault.into_error(manifest.as_str(), self.root()))?;
            let mut entry = json!(descriptor);
            entry["annotations"] = json!({
                "io.containerd.image.name": name.qualified(),
                "org.opencontainers.image.ref.name": name.qualified(),
            });
            index.push(entry);

            let tag = name.tag().map(|tag| format!("{}:{tag}", name.repository()));
            let layers: Vec<_> = image.layers.iter().map(|layer| blob_path(&layer.blob)).collect();
            listing.push(json!({"Config": blob_path(&image.config_digest), "RepoTags": tag.as_slice(), "Layers": layers}));
            blobs.extend(image.layers.into_iter().map(|layer| layer.blob));
            blobs.extend([image.manifest, image.config_digest]);
        }

        let mut archive = Archive(output);
        for (path, content) in [
            ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
            ("index.json", json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": index})),
            ("manifest.json", json!(listing)),
        ] {
            let mut bytes = content.to_string().into_bytes();
            archive.add(path, bytes.len() as u64, || Ok(std::mem::take(&mut bytes)))?;
        }

        for digest in &blobs {
            let mut blob = self.read_blob_from(digest, 0)?;
            archive.add(&blob_path(digest), blob.size_bytes(), || blob.next(BUFFER_BYTES))?;
        }

        archive.write(&[0; 2 * BLOCK_BYTES as usize])
    }
}

fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// `tar::Builder` writes an end marker when dropped, which would make a failed export look complete.
struct Archive<'a>(&'a mut dyn Write);

impl Archive<'_> {
    /// Adds a file whose content comes from `next_chunk`, until that returns nothing.
    fn add(
        &mut self,
        path: &str,
        size: u64,
        mut next_chunk: impl FnMut() -> Result<Vec<u8>, Error>,
    ) -> Result<(), Error> {
        let mut header = ::tar::Header::new_gnu();
        header.set_path(path).expect("the paths are short and relative");
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        self.write(header.as_bytes())?;

        loop {
            let chunk = next_chunk()?;
            if chunk.is_empty() {
                return self.write(&vec![0; (size.next_multiple_of(BLOCK_BYTES) - size) as usize]);
            }
            self.write(&chunk)?;
        }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.write_all(bytes).map_err(|source| Error::Io { action: "send the archive".to_owned(), source })
    }
}
