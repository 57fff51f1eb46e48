//! One repository of a registry as a source of manifests and resumable blob downloads.

use super::super::import::{BlobSource, DocumentKind};
use super::super::limits::Limits;
use super::super::name::ImageName;
use super::super::streams::digest_bytes;
use super::client::{Client, Reply};
use super::transport::{MAX_ATTEMPTS, backoff, cause};
use super::{Endpoint, EndpointLookup, Error};
use bytes::Bytes;
use nodectl_base::chunks;
use nodectl_model::ids::Digest;
use reqwest::Response;
use std::io::{self, Read};
use std::sync::Mutex;
use tokio_util::sync::CancellationToken;

pub(super) struct Repository {
    client: Client,
    path: String,
    cancel: CancellationToken,
    /// The first failure. The import sees only an `io::Error`, so the real one is kept here.
    failure: Mutex<Option<Error>>,
}

impl Repository {
    pub fn connect(
        endpoint: Endpoint,
        name: &ImageName,
        other_registries: Option<EndpointLookup>,
        cancel: CancellationToken,
    ) -> Result<Self, Error> {
        let path = format!("{}{}", endpoint.path_prefix, name.remote_path());
        let client = Client::connect(endpoint, Some(path.clone()), other_registries, cancel.clone())?;
        Ok(Repository { client, path, cancel, failure: Mutex::default() })
    }

    /// The manifest or index that `name` refers to.
    pub fn resolve(&self, name: &ImageName) -> Result<Vec<u8>, Error> {
        let host = self.client.host();
        let (kind, reference) = reference(name);
        let bytes = self.read_document("manifests", reference)?.map_err(|quote| {
            Error::NotFound(format!("{kind} {reference} of {} was not found on {host}{quote}", self.path))
        })?;

        let actual = digest_bytes(&bytes);
        if name.digest().is_some_and(|expected| *expected != actual) {
            return Err(Error::Registry(format!("bad digest: {host} sent {actual} for {reference}")));
        }

        Ok(bytes)
    }

    /// The digest of what `name` refers to, if the registry tells it without a download.
    pub fn digest_of(&self, name: &ImageName) -> Result<Option<Digest>, Error> {
        let reported = self.client.head_digest(&format!("{}/manifests/{}", self.path, reference(name).1))?;
        Ok(reported.filter(|reported| name.digest().is_none_or(|expected| expected == reported)))
    }

    pub fn take_failure(&self) -> Option<Error> {
        self.failure.lock().expect("no panic while it is locked").take()
    }

    /// The inner error is the registry's explanation of a 404.
    fn read_document(&self, collection: &str, reference: &str) -> Result<Result<Vec<u8>, String>, Error> {
        let (path, transport) = (format!("{}/{collection}/{reference}", self.path), &self.client.transport);
        let mut attempt = 1;
        loop {
            let response = match self.client.get(&path, 0)? {
                Reply::Found(response) => response,
                Reply::Missing(quote) => return Ok(Err(quote)),
            };
            match transport.read_body(self.client.host(), response, Limits::default().max_document_bytes) {
                Err(Error::Registry(_)) if attempt < MAX_ATTEMPTS => transport.sleep(backoff(attempt))?,
                result => return result.map(Ok),
            }
            attempt += 1;
        }
    }

    /// Records the failure and stops the other downloads.
    fn fail(&self, error: Error) -> io::Error {
        self.failure.lock().expect("no panic while it is locked").get_or_insert(error);
        self.cancel.cancel();
        io::Error::other("the download failed")
    }
}

impl BlobSource for Repository {
    fn document(&self, digest: &Digest, kind: DocumentKind) -> io::Result<Option<Vec<u8>>> {
        let collection = if kind == DocumentKind::Manifest { "manifests" } else { "blobs" };
        self.read_document(collection, digest.as_str()).map(Result::ok).map_err(|error| self.fail(error))
    }

    fn layer(&self, digest: &Digest, size_bytes: u64) -> io::Result<Box<dyn Read + '_>> {
        let digest = digest.clone();
        let mut download = Download { repository: self, digest, size_bytes, received: 0, response: None };
        Ok(Box::new(chunks::Reader::new(move || {
            let has_more = download.received < size_bytes;
            has_more.then(|| download.next_chunk()).transpose().map_err(|error| self.fail(error))
        })))
    }
}

/// The kind and the text of the reference in `name`. A digest takes precedence over a tag.
fn reference(name: &ImageName) -> (&'static str, &str) {
    match name.digest() {
        Some(digest) => ("digest", digest.as_str()),
        None => ("tag", name.tag().expect("a name has a tag or a digest")),
    }
}

/// A blob as one stream, however many connections it takes.
struct Download<'a> {
    repository: &'a Repository,
    digest: Digest,
    size_bytes: u64,
    received: u64,
    /// The open response, and the offset in the blob of its next byte.
    response: Option<(Response, u64)>,
}

impl Download<'_> {
    /// The next new bytes. Only failures without progress in between count as attempts.
    fn next_chunk(&mut self) -> Result<Bytes, Error> {
        let client = &self.repository.client;
        let mut attempt = 0;
        loop {
            let (mut response, offset) = match self.response.take() {
                Some(open) => open,
                None => self.request()?,
            };
            let reason = match client.transport.wait(response.chunk())? {
                Ok(Some(chunk)) => {
                    let end = offset + chunk.len() as u64;
                    self.response = Some((response, end));
                    // A server that ignores `Range` repeats bytes that are already here.
                    if end <= self.received {
                        continue;
                    }
                    let new = self.received - offset..end.min(self.size_bytes) - offset;
                    self.received = offset + new.end;
                    return Ok(chunk.slice(new.start as usize..new.end as usize));
                }
                Ok(None) => "the response ended early".to_owned(),
                Err(error) => cause(error),
            };

            attempt += 1;
            if attempt == MAX_ATTEMPTS {
                let Download { digest, received, size_bytes, .. } = self;
                return Err(Error::Registry(format!(
                    "the download of layer {digest} stopped at {received} of {size_bytes} bytes: {reason}"
                )));
            }
            client.transport.sleep(backoff(attempt))?;
        }
    }

    /// Always asks the registry again, because a URL of blob storage expires.
    fn request(&self) -> Result<(Response, u64), Error> {
        let Repository { client, path, .. } = self.repository;
        let response = match client.get(&format!("{path}/blobs/{}", self.digest), self.received)? {
            Reply::Found(response) => response,
            Reply::Missing(quote) => {
                let (host, digest) = (client.host(), &self.digest);
                return Err(Error::Registry(format!(
                    "{host} lists layer {digest} but does not have it{quote}"
                )));
            }
        };

        let offset = if response.status() == http::StatusCode::PARTIAL_CONTENT { self.received } else { 0 };
        Ok((response, offset))
    }
}
