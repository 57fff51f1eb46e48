//! Serves the OCI distribution API 1.1 on the API port. The rules are in `nodectl_images::registry`.
//!
//! ```text
//! upload ─► this server's store ─► a second server ─► replicated record ─► 201
//! tag    ─► the same for its manifest ─► unpacked here ─► image name ─► 201
//! ```
//!
//! `api` implements [`Backend`] and [`Client`]: it authorizes the requests, and turns a tag into an image.

mod batches;
mod blobs;
mod listings;
mod manifests;
mod quota;
mod replicas;
mod uploads;

pub use replicas::Replicas;

use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use nodectl_base::clock;
use nodectl_base::requests::BASIC_CHALLENGE;
use nodectl_controller::fault::Fault;
use nodectl_controller::store::Store;
use nodectl_images::Fetched;
use nodectl_images::registry::catalog::Repository;
use nodectl_images::registry::route::{Resource, Route};
use nodectl_images::registry::{Code, Error, OciDigest};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::{Digest, TenantName};
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use uploads::Uploads;

pub const PREFIX: &str = "/v2";
const DIGEST_HEADER: &str = "docker-content-digest";
/// After this long without a leader, a pull is answered from this server's own state.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Leaves a fifth of the cluster's settings to certificates and logins.
const MAX_SETTINGS: usize = 40_000;
/// Keeps one log entry far below its size limit.
pub const REMOVALS_PER_COMMAND: usize = 500;
/// Interval between rounds of restoring lost copies and discarding abandoned uploads.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(15);

type Reply = Result<Response<Body>, Error>;

/// The registry's access to the rest of the server.
#[tonic::async_trait]
pub trait Backend: Send + Sync {
    async fn authenticate(&self, request: &Parts) -> Result<Box<dyn Client>, Error>;

    /// Pins an image of the cluster here, after fetching it if necessary.
    async fn fetch_image(&self, image: &Digest) -> Result<Fetched, Fault>;

    /// The size of a layer or of the config, if `image` has that blob.
    async fn blob_size(&self, image: &Digest, blob: &Digest) -> Option<u64>;
}

/// The authenticated sender of a request.
#[tonic::async_trait]
pub trait Client: Send + Sync {
    fn tenant(&self) -> &TenantName;

    /// Its name in events.
    fn name(&self) -> &str;

    fn is_server(&self) -> bool;

    /// Whether it may manage the repository of this name.
    fn owns(&self, repository: &str) -> bool;

    /// Checks its role in its tenant and for `repository`, and records a refusal.
    fn authorize(&self, repository: Option<&Repository>) -> Result<(), Error>;

    /// Records a change that has been made.
    async fn audit(&self, repository: &Repository, resource: &Resource<'_>);

    async fn write(&self, writes: Vec<SettingWrite>) -> Result<(), Fault>;

    /// Unpacks a pushed manifest or index, and names it after the tag. Returns the image's digest, or the reason
    /// that it cannot run.
    async fn name_image(
        &self,
        repository: &Repository,
        tag: &str,
        pushed: &Digest,
    ) -> Result<Result<Digest, String>, Fault>;
}

pub struct Registry {
    backend: Box<dyn Backend>,
    store: Arc<dyn Store>,
    replicas: Replicas,
    uploads: Uploads,
}

/// An authenticated request to one repository.
struct Call<'a> {
    registry: &'a Registry,
    request: &'a Parts,
    state: ClusterState,
    client: &'a dyn Client,
    repository: Repository,
    /// The repository's name as the client wrote it.
    name: &'a str,
}

impl Registry {
    pub fn new(backend: Box<dyn Backend>, replicas: Replicas) -> Self {
        Self { backend, store: replicas.store.clone(), replicas, uploads: Uploads::default() }
    }

    /// Answers a request below [`PREFIX`].
    pub async fn respond(&self, request: &Parts, mut body: Body) -> Response<Body> {
        let reply = self.handle(request, &mut body).await;
        uploads::drain(&mut body).await;
        response_to(&request.method, reply)
    }

    async fn handle(&self, request: &Parts, body: &mut Body) -> Reply {
        let path = percent_encoding::percent_decode_str(request.uri.path()).decode_utf8_lossy();
        let client = self.backend.authenticate(request).await?;
        match (Route::parse(&path)?, request.method.as_str()) {
            (Route::Ping, "GET" | "HEAD") => Ok(json_response("application/json", &serde_json::json!({}))),
            (Route::Catalog, "GET") => {
                client.authorize(None)?;
                listings::catalog(request, &self.state_for(request).await?, &*client)
            }
            (Route::Replica(digest), "PUT") if client.is_server() => {
                self.replicas.accept_copy(&digest).await?;
                Ok(response(StatusCode::CREATED, []))
            }
            (Route::Repository(name, resource), _) => {
                let repository = Repository::parse(client.tenant().clone(), name)?;
                client.authorize(Some(&repository))?;
                let state = self.state_for(request).await?;
                let call = Call { registry: self, request, state, client: &*client, repository, name };
                let reply = call.handle(resource.clone(), body).await?;
                if !request.method.is_safe() {
                    client.audit(&call.repository, &resource).await;
                }
                Ok(reply)
            }
            _ => Err(unsupported()),
        }
    }

    async fn state_for(&self, request: &Parts) -> Result<ClusterState, Error> {
        if request.method.is_safe() {
            let current = tokio::time::timeout(LEADER_TIMEOUT, self.store.read()).await;
            return Ok(current.ok().and_then(Result::ok).unwrap_or_else(|| self.store.view()).state);
        }

        let state = self.store.read().await.map_err(Fault::from)?.state;
        if request.method != Method::DELETE && state.settings.len() >= MAX_SETTINGS {
            return Err(Code::TooLarge.error(format!(
                "the registry has reached its limit of {MAX_SETTINGS} records: remove images and run `nodectl image gc`"
            )));
        }

        Ok(state)
    }

    /// Discards abandoned uploads and restores lost copies, forever.
    pub async fn maintain(self: Arc<Self>) {
        loop {
            clock::tick(MAINTENANCE_INTERVAL).await;
            self.uploads.discard_abandoned();
            self.replicas.repair().await;
        }
    }
}

impl Call<'_> {
    async fn handle(&self, resource: Resource<'_>, body: &mut Body) -> Reply {
        match (resource, self.request.method.as_str()) {
            (Resource::Blob(digest), "GET" | "HEAD") => self.get_blob(&digest).await,
            (Resource::Blob(digest), "DELETE") => self.delete_blob(&digest).await,
            (Resource::NewUpload, "POST") => self.start_upload(body).await,
            (Resource::Upload(id), _) => self.continue_upload(id, body).await,
            (Resource::Manifest(reference), "GET" | "HEAD") => self.get_manifest(reference).await,
            (Resource::Manifest(reference), "PUT") => self.put_manifest(reference, body).await,
            (Resource::Manifest(reference), "DELETE") => self.delete_manifest(reference).await,
            (Resource::Tags, "GET") => self.list_tags(),
            (Resource::Referrers(subject), "GET") => Ok(self.list_referrers(&subject)),
            _ => Err(unsupported()),
        }
    }

    async fn write(&self, writes: Vec<SettingWrite>) -> Result<(), Fault> {
        self.client.write(writes).await
    }

    /// The response for a newly stored blob or manifest.
    fn created(&self, collection: &str, digest: &OciDigest) -> Response<Body> {
        let location = format!("{PREFIX}/{}/{collection}/{digest}", self.name);
        response(StatusCode::CREATED, [("location", location), (DIGEST_HEADER, digest.to_string())])
    }
}

/// Runs image store or registry work on a blocking thread.
pub async fn blocking<T: Send + 'static, E: Into<Fault> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Fault> {
    nodectl_base::background::blocking(|| work().map_err(Into::into), Fault::Internal).await
}

/// The server would send a body even for HEAD, which is a protocol error in HTTP/2.
fn response_to(method: &Method, reply: Reply) -> Response<Body> {
    let response = reply.unwrap_or_else(error_response);
    if *method == Method::HEAD { response.map(|_| Body::empty()) } else { response }
}

fn unsupported() -> Error {
    Code::Unsupported.error("this method is not supported here")
}

fn response<const N: usize>(status: StatusCode, headers: [(&'static str, String); N]) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    set_header(&mut response, "docker-distribution-api-version", "registry/2.0");
    for (name, value) in headers {
        set_header(&mut response, name, &value);
    }
    response
}

fn set_header(response: &mut Response<Body>, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        response.headers_mut().insert(name, value);
    }
}

fn json_response(media_type: &str, value: &serde_json::Value) -> Response<Body> {
    response(StatusCode::OK, [("content-type", media_type.to_owned())]).map(|_| Body::new(value.to_string()))
}

fn error_response(error: Error) -> Response<Body> {
    let (status, code) = error.code.on_the_wire();
    let errors = serde_json::json!({"errors": [{"code": code, "message": error.message}]});
    let mut response = json_response("application/json", &errors);
    *response.status_mut() = status;

    match error.code {
        Code::Unauthorized => set_header(&mut response, "www-authenticate", BASIC_CHALLENGE),
        Code::Unavailable => tracing::warn!(%error, "a registry request failed"),
        _ => {}
    }

    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body::Body as _;

    #[test]
    fn an_error_has_no_body_if_it_answers_head() {
        for (method, is_empty) in [(Method::HEAD, true), (Method::GET, false)] {
            let response = response_to(&method, Err(Code::Unauthorized.error("log in")));
            assert_eq!(response.status(), 401);
            assert_eq!(response.body().is_end_stream(), is_empty, "{method}");
        }
    }
}
