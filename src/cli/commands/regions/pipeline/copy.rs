//! Copies an image between the built-in registries of two clusters, with the OCI distribution API.
//!
//! The bytes stream through this process, so the clusters need neither a route to each other nor
//! each other's credentials. The destination verifies every digest.

use super::image::Image;
use super::target::Target;
use crate::client::Channel;
use crate::client::upload::TransferBar;
use crate::failure::Failure;
use crate::output::{Out, plain};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tonic::body::Body;
use tower::ServiceExt;

/// The registry's own limit for a manifest.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

#[derive(Serialize, Default, Clone, Copy)]
pub struct Transfer {
    pub copied_blobs: usize,
    pub copied_bytes: u64,
    /// Blobs that the destination already had.
    pub present_blobs: usize,
}

#[derive(Deserialize)]
struct ImageManifest {
    config: Blob,
    layers: Vec<Blob>,
}

#[derive(Deserialize)]
struct Blob {
    digest: String,
    size: u64,
}

/// Uploads the blobs that `to` lacks, and then the manifest under the image's tag.
pub async fn copy(image: &Image, from: &Target, to: &Target, out: &Out) -> anyhow::Result<Transfer> {
    let (source, destination) = (Repository::open(from).await?, Repository::open(to).await?);
    let response = source.get(&format!("manifests/{}", image.digest)).await?;
    let media_type = response.headers().get(header::CONTENT_TYPE).cloned();
    let bytes = read(response).await?;
    anyhow::ensure!(
        format!("sha256:{}", hex::encode(Sha256::digest(&bytes))) == image.digest,
        "context {} returned a manifest that does not match {}",
        source.context,
        image.digest
    );

    let manifest: ImageManifest = serde_json::from_slice(&bytes)?;
    let mut transfer = Transfer::default();
    for blob in manifest.layers.iter().chain([&manifest.config]) {
        anyhow::ensure!(is_sha256(&blob.digest), "the image has an invalid digest {:?}", blob.digest);
        let Some(upload) = destination.start_upload(&blob.digest).await? else {
            transfer.present_blobs += 1;
            continue;
        };
        let bar = TransferBar::new(out, Some(blob.size));
        let copied = copy_blob(&source, &destination, &blob.digest, &upload, bar.clone()).await;
        bar.clear();
        copied?;
        transfer.copied_blobs += 1;
        transfer.copied_bytes = transfer.copied_bytes.saturating_add(blob.size);
    }

    let path = destination.path(&format!("manifests/{}", image.tag));
    let mut request = new_request(Method::PUT, &path, Body::new(Full::new(bytes)))?;
    if let Some(media_type) = media_type {
        request.headers_mut().insert(header::CONTENT_TYPE, media_type);
    }
    destination.require_success(destination.send(request).await?).await?;

    Ok(transfer)
}

async fn copy_blob(
    source: &Repository,
    destination: &Repository,
    digest: &str,
    upload: &str,
    bar: TransferBar,
) -> anyhow::Result<()> {
    let content = source.get(&format!("blobs/{digest}")).await?.into_body().map_frame(move |frame| {
        bar.sent(frame.data_ref().map_or(0, Bytes::len));
        frame
    });
    let request = new_request(Method::PUT, &format!("{upload}?digest={digest}"), Body::new(content))?;
    destination.require_success(destination.send(request).await?).await.map(drop)
}

/// The repository of a step's app.
struct Repository {
    channel: Channel,
    name: String,
    context: String,
}

impl Repository {
    async fn open(target: &Target) -> anyhow::Result<Self> {
        let channel = target.client.channel().await?;
        Ok(Self { channel, name: target.app().to_owned(), context: target.destination.context.clone() })
    }

    /// Returns the path to upload a blob to, or `None` if the tenant already has the blob.
    async fn start_upload(&self, digest: &str) -> anyhow::Result<Option<String>> {
        if self.call(Method::HEAD, &format!("blobs/{digest}")).await?.status() == StatusCode::OK {
            return Ok(None);
        }

        // A mount finds the blob in the tenant's other repositories, or else starts an upload.
        let response = self.call(Method::POST, &format!("blobs/uploads/?mount={digest}")).await?;
        let response = self.require_success(response).await?;
        if response.status() == StatusCode::CREATED {
            return Ok(None);
        }

        let location = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        let missing = || Failure::new(format!("context {} did not start an upload", self.context));
        Ok(Some(location.filter(|path| path.starts_with('/')).ok_or_else(missing)?.to_owned()))
    }

    async fn get(&self, resource: &str) -> anyhow::Result<Response<Body>> {
        self.require_success(self.call(Method::GET, resource).await?).await
    }

    async fn call(&self, method: Method, resource: &str) -> anyhow::Result<Response<Body>> {
        self.send(new_request(method, &self.path(resource), Body::empty())?).await
    }

    fn path(&self, resource: &str) -> String {
        format!("/v2/{}/{resource}", self.name)
    }

    async fn send(&self, request: Request<Body>) -> anyhow::Result<Response<Body>> {
        let response = self.channel.clone().oneshot(request).await.map_err(|_| {
            Failure::new(format!("a connection was lost during a request to context {}", self.context))
        })?;
        if !response.headers().contains_key("docker-distribution-api-version") {
            return Err(Failure::new(format!(
                "context {} has no registry to copy images with",
                self.context
            ))
            .hint("it must be a cluster created with `nodectl init`")
            .into());
        }

        Ok(response)
    }

    async fn require_success(&self, response: Response<Body>) -> anyhow::Result<Response<Body>> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = read(response).await.unwrap_or_default();
        let errors: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let reason = errors["errors"][0]["message"].as_str().map_or_else(|| status.to_string(), plain);
        Err(Failure::new(format!("the registry of context {} answered: {reason}", self.context)).into())
    }
}

/// The channel supplies the scheme and the host.
fn new_request(method: Method, path: &str, body: Body) -> http::Result<Request<Body>> {
    Request::builder().method(method).uri(path).body(body)
}

async fn read(response: Response<Body>) -> anyhow::Result<Bytes> {
    let collected = Limited::new(response.into_body(), DOCUMENT_BYTES_MAX).collect().await;
    Ok(collected
        .map_err(|error| anyhow::anyhow!("could not read the registry's answer: {error}"))?
        .to_bytes())
}

/// A digest from one cluster becomes part of a URL in another.
fn is_sha256(digest: &str) -> bool {
    digest
        .strip_prefix("sha256:")
        .is_some_and(|hex| hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_hexdigit()))
}
