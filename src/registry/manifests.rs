//! Stores, serves and deletes manifests, and keeps tags and the cluster's image names in step.

use super::blobs::Content;
use super::uploads::next_piece;
use super::{Call, Reply, response, set_header};
use crate::Fault;
use crate::blocking;
use http::{StatusCode, header};
use nodectl_base::requests::header_text;
use nodectl_images::digest_bytes;
use nodectl_images::name::ImageName;
use nodectl_images::registry::catalog::{Kind, Record, TAG, Tag};
use nodectl_images::registry::manifest::{self, MAX_MANIFEST_BYTES};
use nodectl_images::registry::route::Reference;
use nodectl_images::registry::{Code, Error, OciDigest};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::command::Action;
use nodectl_model::ids::Digest;
use tonic::body::Body;

impl Call<'_> {
    pub(super) async fn get_manifest(&self, reference: Reference<'_>) -> Reply {
        let digest = match reference {
            Reference::Digest(digest) => digest,
            Reference::Tag(tag) => {
                self.repository.resolve(&self.state, tag).ok_or_else(|| self.unknown(tag))?.into()
            }
        };
        let content = self.find(&self.repository, Kind::Manifest, &digest).await?;
        let content = content.ok_or_else(|| self.unknown(digest.as_str()))?;
        self.serve(&content, &content.record.media_type)
    }

    pub(super) async fn put_manifest(&self, reference: Reference<'_>, body: &mut Body) -> Reply {
        let bytes = read_manifest(body).await?;
        let digest = match &reference {
            Reference::Digest(named) => named.clone(),
            Reference::Tag(tag) if ImageName::parse(&self.repository.image_name(tag)).is_err() => {
                return Err(Code::ManifestInvalid.error("a tag has up to 128 letters, digits and . _ -"));
            }
            Reference::Tag(_) => OciDigest::from(digest_bytes(&bytes)),
        };

        let record = manifest::parse(&bytes, header_text(self.request, header::CONTENT_TYPE))?;
        self.lease_references(&record).await?;
        let tag = if let Reference::Tag(tag) = &reference { Some(*tag) } else { None };
        self.check_manifest_fits(tag, &digest, &Record { size: bytes.len() as u64, ..record.clone() })?;

        let images = self.registry.replicas.images.clone();
        let writer = blocking(move || {
            let mut writer = images.create_blob()?;
            writer.write(&bytes).map(|()| writer)
        })
        .await?;
        let content = Content::commit(writer, digest, record).await?;
        self.record(Kind::Manifest, &content).await?;
        if let Reference::Tag(tag) = reference {
            self.set_tag(tag, &content.stored).await?;
        }
        self.evict_untagged().await?;

        let mut reply = self.created("manifests", &content.digest);
        if let Some(subject) = &content.record.subject {
            set_header(&mut reply, "oci-subject", subject.as_str());
        }

        Ok(reply)
    }

    /// Checks that the repository has everything that a manifest refers to, and protects it from
    /// collection. A subject may be missing.
    async fn lease_references(&self, manifest: &Record) -> Result<(), Error> {
        for (kind, digests) in [(Kind::Blob, &manifest.blobs), (Kind::Manifest, &manifest.manifests)] {
            for digest in digests {
                if self.renew(kind, digest).await? {
                    continue;
                }
                // Part of a loaded or built image needs records now, to outlive that image's name.
                let Some(content) = self.find(&self.repository, kind, digest).await? else {
                    return Err(self.missing_content(digest));
                };
                Box::pin(self.lease_references(&content.record)).await?;
                self.record(kind, &content).await?;
            }
        }

        Ok(())
    }

    /// Content that cannot run here is stored all the same; a deploy of it reports the reason.
    async fn set_tag(&self, tag: &str, digest: &Digest) -> Result<(), Fault> {
        let image = self.client.name_image(&self.repository, tag, digest).await?;
        if image.is_err() {
            self.remove_image_name(self.repository.image_name(tag)).await?;
        }

        let record = Tag { digest: digest.clone(), image };
        self.write(vec![TAG.set(self.repository.key(Kind::Tag, tag), &record)]).await
    }

    async fn remove_image_name(&self, name: String) -> Result<(), Fault> {
        let tenant = self.repository.tenant.clone();
        match self
            .registry
            .store
            .propose(self.client.name(), Action::RemoveImage { tenant, name })
            .await
            .map_err(Fault::from)
        {
            Ok(_) | Err(Fault::NotFound(_)) => Ok(()),
            Err(fault) => Err(fault),
        }
    }

    /// A tag goes alone; a digest takes its tags with it. Releases keep their images regardless.
    pub(super) async fn delete_manifest(&self, reference: Reference<'_>) -> Reply {
        let mut tags = self.repository.tags(&self.state);
        let id = match &reference {
            Reference::Tag(tag) => *tag,
            Reference::Digest(digest) => digest.as_str(),
        };
        tags.retain(|tag, digest| tag == id || digest.as_str() == id);

        let mut keys: Vec<String> = tags.keys().map(|tag| self.repository.key(Kind::Tag, tag)).collect();
        keys.extend(
            Some(self.repository.key(Kind::Manifest, id)).filter(|key| self.state.setting(key).is_some()),
        );
        if keys.is_empty() {
            return Err(self.unknown(id));
        }
        for tag in tags.keys() {
            self.remove_image_name(self.repository.image_name(tag)).await?;
        }
        let by_digest = (self.repository.tenant.clone(), format!("{}@{id}", self.repository.name));
        if self.state.images.contains_key(&by_digest) {
            self.remove_image_name(by_digest.1).await?;
        }

        self.write(keys.into_iter().map(SettingWrite::remove).collect()).await?;
        Ok(response(StatusCode::ACCEPTED, []))
    }

    fn unknown(&self, reference: &str) -> Error {
        Code::ManifestUnknown.error(format!("{} has no manifest {reference}", self.name))
    }
}

async fn read_manifest(body: &mut Body) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    while let Some(piece) = next_piece(body).await? {
        bytes.extend_from_slice(&piece);
        if bytes.len() > MAX_MANIFEST_BYTES {
            return Err(
                Code::TooLarge.error(format!("the manifest exceeds the limit of {MAX_MANIFEST_BYTES} bytes"))
            );
        }
    }

    Ok(bytes)
}
