//! Finds a page's script in another release while several run, because each release has only its own files.

use super::backend::Backend;
use super::balance::Balance;
use super::exchange::{Backends, UpstreamRequest, UpstreamResponse, exchange};
use crate::table::Service;
use crate::worker::Worker;
use http::header::CONTENT_TYPE;
use http::{Method, Response, StatusCode, Uri};
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes::assets::{is_code, is_hashed};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time for all stopping instances together. One may have left the table because it hangs, or its node is lost.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether the request reads a hashed file. Other deleted files must disappear with the deploy.
pub fn may_use_stopping_instance(method: &Method, uri: &Uri) -> bool {
    matches!(*method, Method::GET | Method::HEAD) && is_hashed(uri.path())
}

pub fn is_page<B>(response: &Response<B>) -> bool {
    response.headers().get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
}

/// Whether the request is for an asset that the responding release lacks.
pub fn is_missing(request: &UpstreamRequest, exchanged: &UpstreamResponse) -> bool {
    let response = &exchanged.response;
    // The server of a single-page app answers every unknown path with its page.
    let is_fallback = response.status() == StatusCode::OK && is_page(response);

    (response.status() == StatusCode::NOT_FOUND || is_fallback)
        && matches!(request.method, Method::GET | Method::HEAD)
        && request.upload.is_none()
        && request.is_repeatable()
        && (is_code(request.uri.path()) || is_hashed(request.uri.path()))
}

/// Returns the asset from another release, or else `missing`.
pub async fn find_in_other_release(
    worker: &Rc<Worker>,
    service: &Service,
    request: &UpstreamRequest,
    mut missing: UpstreamResponse,
) -> UpstreamResponse {
    // Counted now, so that the search adds nothing to the release's latency.
    std::mem::take(&mut missing.attempt).answered(missing.response.status(), crate::tick::now());
    let first_backend = request.last_backend.get();
    let release = missing.lease.backend().release;

    let mut serving: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for backend in other_releases(service, release).filter(|it| it.is_good() && !it.is_leaving()) {
        serving.entry(Reverse(backend.release)).or_default().push(backend);
    }
    let mut lacking = Vec::new();
    for backends in serving.into_values() {
        if let Some(found) = fetch(worker, service, request, Balance::of(backends), &mut lacking).await {
            return found;
        }
    }

    if may_use_stopping_instance(&request.method, &request.uri)
        && let Some(found) = find_in_stopping_instance(worker, service, request, release, lacking).await
    {
        return found;
    }

    request.last_backend.set(first_backend);
    missing
}

async fn find_in_stopping_instance(
    worker: &Rc<Worker>,
    service: &Service,
    request: &UpstreamRequest,
    release: ReleaseNumber,
    mut lacking: Vec<ReleaseNumber>,
) -> Option<UpstreamResponse> {
    // One at a time, because more may have stopped than one exchange has attempts.
    let deadline = Instant::now() + STOPPING_TIMEOUT;
    for backend in other_releases(service, release).filter(|it| it.is_leaving()).map(|it| it.for_assets()) {
        if !backend.is_good() || lacking.contains(&backend.release) {
            continue;
        }
        let backends = Balance::of_one(Rc::clone(&backend));
        match timeout_at(deadline, fetch(worker, service, request, backends, &mut lacking)).await {
            Ok(Some(found)) => return Some(found),
            Ok(None) => {}
            Err(_) => {
                backend.close();
                break;
            }
        }
    }
    None
}

/// The backends of each other release that may have served a page. A newer release that never had a share has
/// not, and must stay private.
fn other_releases(service: &Service, release: ReleaseNumber) -> impl Iterator<Item = Rc<Backend>> {
    service
        .recent_backends()
        .filter(move |it| it.release < release || (it.release > release && it.had_share.get()))
}

/// Requests the asset from one release, which is added to `lacking` if it responds without the asset.
async fn fetch(
    worker: &Rc<Worker>,
    service: &Service,
    request: &UpstreamRequest,
    backends: Balance,
    lacking: &mut Vec<ReleaseNumber>,
) -> Option<UpstreamResponse> {
    let found = exchange(worker, Backends::Fixed(&backends), &service.counters, request, None).await.ok()?;
    let status = found.response.status();
    if (status.is_success() || status == StatusCode::NOT_MODIFIED) && !is_missing(request, &found) {
        return Some(UpstreamResponse { is_from_other_release: true, ..found });
    }
    lacking.push(found.lease.backend().release);
    None
}
