//! Finds a page's script in another release while several run, because each release has only its own files.

use super::balance::Balance;
use super::exchange::{Backends, UpstreamRequest, UpstreamResponse, exchange};
use crate::table::Service;
use crate::worker::Worker;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use nodectl_model::routes::assets::{is_code, is_hashed};
use std::rc::Rc;

/// Whether the request is for an asset that the responding release lacks.
pub fn is_missing(request: &UpstreamRequest, exchanged: &UpstreamResponse) -> bool {
    let response = &exchanged.response;
    // The server of a single-page app answers every unknown path with its page.
    let is_page = response.status() == StatusCode::OK
        && response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|value| value.as_bytes().starts_with(b"text/html"));

    (response.status() == StatusCode::NOT_FOUND || is_page)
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

    for backends in service.backends.other_releases(missing.lease.backend().release) {
        let balance = Balance::of(backends);
        if let Ok(found) = exchange(worker, Backends::Fixed(&balance), &service.counters, request, None).await
            && (found.response.status().is_success() || found.response.status() == StatusCode::NOT_MODIFIED)
            && !is_missing(request, &found)
        {
            return UpstreamResponse { is_from_other_release: true, ..found };
        }
    }

    request.last_backend.set(first_backend);
    missing
}
