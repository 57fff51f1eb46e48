//! Asks a registry for the digest of a tag, without pulling the image.

use super::blocking;
use crate::public::images::ImageScope;
use crate::{Api, Fault};
use nodectl_images::name::ImageName;
use nodectl_images::pull::{self, Endpoint, EndpointLookup};
use nodectl_model::ClusterState;
use nodectl_model::ids::Digest;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Outlasts the retries of a request. A deploy that needs no new image waits this long for a silent registry.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

impl Api {
    /// The manifest or index that a pull of `name` would get: from the first mirror that has it, else from its registry.
    pub(crate) async fn digest_in_registry(
        &self,
        state: &ClusterState,
        scope: &ImageScope,
        name: &ImageName,
    ) -> Result<Digest, Fault> {
        let redirects = self.redirect_endpoints(state, scope);
        for mirror in self.mirror_endpoints(state, &scope.tenant, name, &mut Vec::new())? {
            match request_digest(name.clone(), mirror, redirects.clone()).await {
                Ok(digest) => return Ok(digest),
                Err(cause) => tracing::warn!(%name, %cause, "a mirror did not report the digest of a tag"),
            }
        }

        let registry = self.registry_endpoint(state, &scope.tenant, name.registry(), &name.remote_path())?;
        request_digest(name.clone(), registry, redirects).await
    }
}

async fn request_digest(
    name: ImageName,
    endpoint: Endpoint,
    redirects: EndpointLookup,
) -> Result<Digest, Fault> {
    let silence = format!("{} did not answer within {} s", endpoint.host, ANSWER_WITHIN.as_secs());
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();

    let request =
        blocking(move || pull::current_digest(&name, endpoint, redirects, cancel).map_err(Fault::from));
    tokio::time::timeout(ANSWER_WITHIN, request).await.map_err(|_| Fault::Conflict(silence))?
}
