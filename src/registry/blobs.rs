//! Finds, serves and deletes a repository's content. Lookups go by the repository's own records
//! and images, never by the node's store, which all repositories share.

use super::{Call, DIGEST_HEADER, Reply, error_response, response, set_header};
use crate::Fault;
use crate::blocking;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use http::{Method, StatusCode, header};
use http_body_util::StreamBody;
use nodectl_base::requests::header_text;
use nodectl_images::registry::catalog::{CONTENT, Kind, Record, Repository};
use nodectl_images::registry::route::download_range;
use nodectl_images::registry::{Code, Error, OciDigest, manifest, retention};
use nodectl_images::{BlobWriter, OCI_MANIFEST, Pin};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::Digest;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tonic::body::Body;

/// Bytes per read. Large, because each read is a hop to a blocking thread.
const READ_BYTES: usize = 512 << 10;

/// A blob or manifest that is in this server's store for as long as this value lives.
pub(super) struct Content {
    pub digest: OciDigest,
    /// Its name in the image store.
    pub stored: Digest,
    pub record: Record,
    pub _pin: Pin,
}

impl Content {
    /// Checks written bytes against the digest that the client gave, and stores them durably.
    pub async fn commit(writer: BlobWriter, digest: OciDigest, mut record: Record) -> Result<Self, Error> {
        let stored = writer.digest();
        let mut actual = OciDigest::from(stored.clone());
        // The client names the algorithm only at the end, so SHA-512 takes a second pass.
        if digest.sha256().is_none() {
            let file = writer.reopen();
            let unreadable =
                |error: io::Error| Fault::Internal(format!("could not read the upload: {error}"));
            actual = blocking(move || file.and_then(OciDigest::sha512_of).map_err(unreadable)).await?;
            record.stored_as = Some(stored.clone());
        }

        if actual != digest {
            return Err(
                Code::DigestInvalid.error(format!("the content has the digest {actual}, not {digest}"))
            );
        }

        record.size = writer.size_bytes();
        Ok(Content { digest, stored, record, _pin: blocking(move || writer.commit()).await? })
    }
}

impl Call<'_> {
    pub(super) async fn get_blob(&self, digest: &OciDigest) -> Reply {
        let content = self
            .find(&self.repository, Kind::Blob, digest)
            .await?
            .ok_or_else(|| self.unknown_blob(digest))?;
        // A client that is told "present" skips the upload. If this fails, its manifest renews the lease.
        if self.request.method == Method::HEAD {
            _ = self.renew(Kind::Blob, digest).await;
        }
        self.serve(&content, "application/octet-stream")
    }

    pub(super) async fn delete_blob(&self, digest: &OciDigest) -> Reply {
        self.repository.record(&self.state, Kind::Blob, digest).ok_or_else(|| self.unknown_blob(digest))?;
        self.write(vec![SettingWrite::remove(self.repository.key(Kind::Blob, digest.as_str()))]).await?;
        Ok(response(StatusCode::ACCEPTED, []))
    }

    /// Content whose copies are all lost counts as absent, so that a push restores it.
    pub(super) async fn find(
        &self,
        repository: &Repository,
        kind: Kind,
        digest: &OciDigest,
    ) -> Result<Option<Content>, Error> {
        if let Some(record) = repository.record(&self.state, kind, digest) {
            let Some(stored) = digest.sha256().or(record.stored_as.clone()) else { return Ok(None) };
            let pin = self.registry.replicas.fetch(&stored).await?;
            return Ok(pin.map(|_pin| Content { digest: digest.clone(), stored, record, _pin }));
        }
        let Some(stored) = digest.sha256() else { return Ok(None) };

        for image in repository.unrecorded_images(&self.state) {
            let record = match kind {
                Kind::Blob => {
                    let size = self.registry.backend.blob_size(&image, &stored).await;
                    size.map(|size| Record { size, ..Record::default() })
                }
                _ if image == stored => Some(self.manifest_of_image(&image).await?),
                _ => None,
            };
            if let Some(record) = record {
                let _pin = self.registry.backend.fetch_image(&image).await?.pin;
                return Ok(Some(Content { digest: digest.clone(), stored, record, _pin }));
            }
        }

        Ok(None)
    }

    async fn manifest_of_image(&self, image: &Digest) -> Result<Record, Error> {
        let fetched = self.registry.backend.fetch_image(image).await?;
        let images = self.registry.replicas.images.clone();
        let bytes = blocking(move || images.read_blob(&fetched.image.manifest)).await?;
        manifest::parse(&bytes, Some(OCI_MANIFEST))
    }

    /// Adds content to this repository, once a second server has it.
    pub(super) async fn record(&self, kind: Kind, content: &Content) -> Result<(), Fault> {
        self.registry.replicas.replicate(&content.stored).await?;
        self.write(vec![CONTENT.set(self.repository.key(kind, content.digest.as_str()), &content.record)])
            .await
    }

    /// Renews the lease of a record, and returns whether the record exists.
    pub(super) async fn renew(&self, kind: Kind, digest: &OciDigest) -> Result<bool, Fault> {
        let (store, key) = (&self.registry.store, self.repository.key(kind, digest.as_str()));
        if let Some(renewal) = retention::plan_renewal(&self.state, &key, store.now()) {
            match self.write(vec![renewal]).await {
                // Another push renewed it, or a collection removed it.
                Err(Fault::Conflict(_)) => return Ok(store.read().await?.state.setting(&key).is_some()),
                result => result?,
            }
        }
        Ok(self.state.setting(&key).is_some())
    }

    /// Answers GET or HEAD, with a `Range` if there is one. Clients verify the digest.
    pub(super) fn serve(&self, content: &Content, media_type: &str) -> Reply {
        let size = content.record.size;
        let requested = header_text(self.request, header::RANGE).and_then(|text| download_range(text, size));
        let range = requested.clone().unwrap_or(0..size);
        if requested.is_some() && range.is_empty() {
            let mut refusal = error_response(Code::RangeInvalid.error(format!("the blob has {size} bytes")));
            set_header(&mut refusal, "content-range", &format!("bytes */{size}"));
            return Ok(refusal);
        }

        let length = range.end - range.start;
        let mut reply = response(
            StatusCode::OK,
            [
                ("content-type", media_type.to_owned()),
                ("content-length", length.to_string()),
                ("accept-ranges", "bytes".to_owned()),
                (DIGEST_HEADER, content.digest.to_string()),
            ],
        );

        if requested.is_some() {
            *reply.status_mut() = StatusCode::PARTIAL_CONTENT;
            set_header(
                &mut reply,
                "content-range",
                &format!("bytes {}-{}/{size}", range.start, range.end - 1),
            );
        }

        if self.request.method == Method::HEAD {
            return Ok(reply);
        }

        let images = self.registry.replicas.images.clone();
        let stored = content.stored.clone();
        if !images.has_blob(&stored) {
            return Err(Code::Unavailable.error(format!("could not read {}: it is missing", content.digest)));
        }

        let opening = async move { tokio::task::spawn_blocking(move || images.open_blob(&stored)).await? };
        let chunks =
            stream::once(opening).map_ok(move |file| read_ahead(file, range.clone())).try_flatten().boxed();
        Ok(reply.map(|_| Body::new(StreamBody::new(chunks.map_ok(http_body::Frame::data)))))
    }

    fn unknown_blob(&self, digest: &OciDigest) -> Error {
        Code::BlobUnknown.error(format!("{} has no blob {digest}", self.name))
    }
}

/// Reads each chunk while the one before it is sent, straight into the buffer that is sent.
fn read_ahead(file: File, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
    let (file, end) = (Arc::new(file), range.end);
    let reads = stream::iter(range.step_by(READ_BYTES)).map(move |offset| {
        let file = Arc::clone(&file);
        tokio::task::spawn_blocking(move || {
            let mut chunk = vec![0; (end - offset).min(READ_BYTES as u64) as usize];
            file.read_exact_at(&mut chunk, offset).map(|()| Bytes::from(chunk))
        })
    });
    reads.buffered(2).map(|read| read.unwrap_or_else(|error| Err(io::Error::other(error)))).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn a_range_is_read_exactly_and_in_order() {
        let content: Vec<u8> = (0..3 * READ_BYTES).map(|index| (index % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&content).unwrap();

        for (start, end) in [(0, 0), (0, content.len()), (7, 2 * READ_BYTES + 9)] {
            let chunks = read_ahead(file.try_clone().unwrap(), start as u64..end as u64);
            let chunks: Vec<Bytes> = chunks.try_collect().await.unwrap();
            assert!(chunks.concat() == content[start..end], "{start}..{end}");
        }
    }
}
