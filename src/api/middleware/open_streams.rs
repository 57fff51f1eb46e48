//! Refuses a stream with a reason when its connection has too many.
//!
//! At HTTP/2's own limit a client waits for a free stream, which never comes if the others are watches.

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use nodectl_proto::policy;
use nodectl_proto::server::{Service, StreamSlots};
use std::convert::Infallible;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

/// A burst of short streams only has to wait its turn.
const SLOT_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes every request except a unary call hold one of its connection's slots until its response ends.
pub(crate) fn limit(service: Service) -> Service {
    Service::new(tower::service_fn(move |request| call(service.clone(), request)))
}

async fn call(service: Service, mut request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let is_unary = policy::find_path(request.uri().path()).is_some_and(|method| method.is_unary);
    let slots = request.extensions_mut().remove::<StreamSlots>().filter(|_| !is_unary);
    let Some(StreamSlots(slots)) = slots else { return service.oneshot(request).await };
    let Ok(Ok(slot)) = tokio::time::timeout(SLOT_TIMEOUT, slots.acquire_owned()).await else {
        return Ok(refusal(request.uri().path()));
    };

    let response = service.oneshot(request).await?;
    // The closure owns the slot. Unlike `map_frame`, `map_err` keeps the body's length.
    let keep_slot = move |error: Status| {
        let _held = &slot;
        error
    };
    Ok(response.map(|body| Body::new(BodyExt::map_err(body, keep_slot))))
}

fn refusal(path: &str) -> Response<Body> {
    let message = format!(
        "this connection has {} open streams: close some watches, or open another connection",
        StreamSlots::COUNT
    );
    if !crate::http::is_mounted(path) {
        return Status::resource_exhausted(message).into_http();
    }

    let mut response = Response::new(Body::new(message));
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response
}
