//! Sends an instance's request for its own process back to it, while only older releases have ready instances.
//!
//! A page that is rendered on the server often calls its own app's API by name. The previous release may lack a new
//! endpoint, so the page would fail, and the new release would never become ready.

use super::backend::{Backend, Way};
use super::balance::Balance;
use super::exchange::{Backends, Failed, UpstreamRequest, UpstreamResponse, exchange};
use crate::inside::Entered;
use crate::table::Service;
use crate::worker::Worker;
use nodectl_model::routes::{self, BackendLocation};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// A server with one worker is busy with the page that makes the request, and never answers it.
const PATIENCE: Duration = Duration::from_secs(3);

/// The caller as a backend, if it is to serve its own request for `service`.
pub fn backend(worker: &Worker, entered: &Entered, service: &Service) -> Option<Rc<Backend>> {
    let caller = entered.caller(&worker.callers)?;
    let server = caller.server.as_ref()?;
    let key = &service.key;
    let is_own = server.process == key.process
        && caller.tenant == key.app.tenant
        && caller.app.as_ref() == Some(&key.app.app);
    if !is_own || service.backends.iter().any(|backend| backend.release >= server.release) {
        return None;
    }

    // No attempt has the number 0, so nothing that is counted here concerns a listed backend.
    let address = SocketAddr::new(entered.address(), server.port);
    let place = BackendLocation::Here(address);
    let listed = routes::Backend { instance: caller.instance?, attempt: 0, place, release: server.release };
    Some(Rc::new(Backend::new(&listed, Way::Here(address), false, false)))
}

/// `None` if another instance must serve the request: the caller does not listen yet, or waits for itself.
pub async fn send(
    worker: &Rc<Worker>,
    service: &Service,
    request: &UpstreamRequest,
    caller: Rc<Backend>,
) -> Option<Result<UpstreamResponse, Failed>> {
    let backends = Balance::of_one(caller);
    let has_alternative =
        request.is_repeatable() && request.upload.is_none() && service.backends.iter().next().is_some();
    let exchanging = exchange(worker, Backends::Fixed(&backends), &service.counters, request, None);
    let result = if has_alternative {
        tokio::time::timeout(PATIENCE, exchanging).await.ok()?
    } else {
        exchanging.await
    };
    match result {
        Err(failed) if !failed.sent => None,
        result => Some(result),
    }
}
