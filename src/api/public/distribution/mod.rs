//! Serves the OCI distribution API 1.1 on the API port. The rules are in `nodectl_images::registry`.
//!
//! ```text
//! upload ─► this server's store ─► a second server ─► replicated record ─► 201
//! tag    ─► the same for its manifest ─► unpacked here ─► image name ─► 201
//! ```

mod access;
mod batches;
mod blobs;
mod listings;
mod manifests;
mod quota;
mod replicas;
mod runnable;
mod uploads;

use crate::http::{BASIC_CHALLENGE, caller_role, mount};
use crate::public::images::ImageScope;
use crate::{Api, Fault};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use nodectl_images::registry::catalog::Repository;
use nodectl_images::registry::retention;
use nodectl_images::registry::route::{Resource, Route};
use nodectl_images::registry::{Code, Error, OciDigest};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::LEVEL_2;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_pki::Role;
use replicas::Replicas;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::service::Routes;
use uploads::Uploads;

pub(crate) const PREFIX: &str = "/v2";
const DIGEST_HEADER: &str = "docker-content-digest";
/// After this long without a leader, a pull is answered from this server's own state.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Leaves a fifth of the cluster's settings to certificates and logins.
const MAX_SETTINGS: usize = 40_000;
/// Keeps one log entry far below its size limit.
const REMOVALS_PER_COMMAND: usize = 500;
/// Interval between rounds of restoring lost copies and discarding abandoned uploads.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(15);

type Reply = Result<Response<Body>, Error>;

struct Registry {
    api: Api,
    replicas: Replicas,
    uploads: Uploads,
}

/// An authenticated request to one repository.
struct Call<'a> {
    registry: &'a Registry,
    request: &'a Parts,
    state: ClusterState,
    scope: ImageScope,
    repository: Repository,
    /// The repository's name as the client wrote it.
    name: &'a str,
    /// The caller's name in events.
    by: String,
}

/// Adds the registry to `routes` if this node is a server of a cluster.
pub(crate) fn with_registry(routes: Routes, api: Api) -> Routes {
    let Some(replicas) = Replicas::new(&api) else { return routes };
    let stopping = api.stopping.clone();
    let registry = Arc::new(Registry { api, replicas, uploads: Uploads::default() });
    tokio::spawn(stopping.run_until_cancelled_owned(registry.clone().maintain()));

    mount(routes, PREFIX, move |request, mut body| {
        let registry = registry.clone();
        async move {
            let reply = registry.handle(&request, &mut body).await;
            uploads::drain(&mut body).await;
            reply.unwrap_or_else(error_response)
        }
    })
}

impl Registry {
    async fn handle(&self, request: &Parts, body: &mut Body) -> Reply {
        let path = percent_encoding::percent_decode_str(request.uri.path()).decode_utf8_lossy();
        let caller = self.authenticate(request).await?;
        match (Route::parse(&path)?, request.method.as_str()) {
            (Route::Ping, "GET" | "HEAD") => Ok(json_response("application/json", &serde_json::json!({}))),
            (Route::Catalog, "GET") => {
                let scope = self.authorize(&caller, None)?;
                listings::catalog(request, &self.state_for(request).await?, &scope)
            }
            (Route::Replica(digest), "PUT") if caller_role(request) == Some(Role::Server) => {
                self.replicas.accept_copy(&digest).await?;
                Ok(response(StatusCode::CREATED, []))
            }
            (Route::Repository(name, resource), _) => {
                let repository = Repository::parse(caller.tenant.clone(), name)?;
                let scope = self.authorize(&caller, Some(&repository))?;
                let change = access::audited_change(&request.method, &repository, &resource);
                let (state, by) = (self.state_for(request).await?, caller.name.clone());
                let call = Call { registry: self, request, state, scope, repository, name, by };
                let reply = call.handle(resource, body).await?;
                if let Some(target) = change {
                    self.api.audit.record(&caller, &target).await;
                }
                Ok(reply)
            }
            _ => Err(unsupported()),
        }
    }

    async fn state_for(&self, request: &Parts) -> Result<ClusterState, Error> {
        if request.method.is_safe() {
            let current = tokio::time::timeout(LEADER_TIMEOUT, self.api.view(false)).await;
            return Ok(current.ok().and_then(Result::ok).unwrap_or_else(|| self.api.store.view()).state);
        }

        let state = self.api.view(false).await?.state;
        state.require_level(LEVEL_2, "pushing images").map_err(Fault::from)?;
        if request.method != Method::DELETE && state.settings.len() >= MAX_SETTINGS {
            return Err(Code::TooLarge.error(format!(
                "the registry has reached its limit of {MAX_SETTINGS} records: remove images and run `nodectl image gc`"
            )));
        }

        Ok(state)
    }

    async fn maintain(self: Arc<Self>) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            self.uploads.discard_abandoned();
            self.replicas.repair().await;
        }
    }
}

impl Call<'_> {
    async fn handle(self, resource: Resource<'_>, body: &mut Body) -> Reply {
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
        let api = &self.registry.api;
        Ok(crate::write_settings(&*api.store, api.vault()?, &self.by, writes).await?)
    }

    /// The response for a newly stored blob or manifest.
    fn created(&self, collection: &str, digest: &OciDigest) -> Response<Body> {
        let location = format!("{PREFIX}/{}/{collection}/{digest}", self.name);
        response(StatusCode::CREATED, [("location", location), (DIGEST_HEADER, digest.to_string())])
    }
}

impl Api {
    /// Removes the registry's expired records, so that a collection can free their content.
    pub(crate) async fn expire_registry_records(&self) -> Result<(), Fault> {
        let state = self.view(false).await?.state;
        for repository in Repository::all(&state) {
            for removals in
                retention::plan_removals(&state, &repository, self.store.now()).chunks(REMOVALS_PER_COMMAND)
            {
                match self.write_settings(removals.to_vec()).await {
                    // A push is reusing something here; the next collection retries.
                    Err(Fault::Conflict(_)) => break,
                    result => result?,
                }
            }
        }

        Ok(())
    }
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
    if let Ok(value) = HeaderValue::from_str(value) {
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
