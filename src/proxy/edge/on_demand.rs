//! Holds a client's first connection to an on-demand name while the cluster gets the certificate.
//!
//! The names come from anyone on the internet. Each is passed to the node at most once in a while, and only a
//! few a second, so a flood of them costs the cluster and the apps almost nothing.

use crate::worker::Worker;
use nodectl_model::ingress::is_orderable;
use nodectl_model::routes::internal::is_internal;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A customer who has just added a domain waits at most this long for a refusal to be forgotten.
const REMEMBERED: Duration = Duration::from_secs(10);
/// Within [`REMEMBERED`].
const NAMES_MAX: usize = 200;
/// Enough for a public CA, and within the time that a client has for its handshake and first request.
const WAIT_MAX: Duration = Duration::from_secs(13);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The names that were recently passed to the node. All workers share it.
#[derive(Debug, Default)]
pub struct Requests(Mutex<HashMap<String, Request>>);

#[derive(Debug)]
struct Request {
    at: Instant,
    is_refused: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Ask,
    Wait,
    GiveUp,
}

impl Requests {
    pub fn refuse(&self, host: &str) {
        if let Some(request) = self.0.lock().unwrap_or_else(PoisonError::into_inner).get_mut(host) {
            request.is_refused = true;
        }
    }

    fn next_step(&self, host: &str, now: Instant) -> Step {
        let mut requests = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent = |request: &Request| now.saturating_duration_since(request.at) < REMEMBERED;
        if let Some(request) = requests.get(host).filter(|request| is_recent(request)) {
            return if request.is_refused { Step::GiveUp } else { Step::Wait };
        }

        requests.retain(|_, request| is_recent(request));
        if requests.len() >= NAMES_MAX {
            return Step::GiveUp;
        }
        requests.insert(host.to_owned(), Request { at: now, is_refused: false });
        Step::Ask
    }
}

/// Runs before the handshake for `host`.
pub async fn prepare_handshake(worker: &Worker, host: &str) {
    if worker.edge().certificates.awaits_certificate(host) {
        // A visitor is a sign that the name has reached the cluster, for which its order may be waiting.
        if worker.edge().on_demand.next_step(host, Instant::now()) == Step::Ask {
            worker.want_certificate(host);
        }
    } else if !worker.edge().certificates.has_certificate(host) {
        wait(worker, host, || worker.edge().certificates.has_certificate(host)).await;
    } else if is_unknown(worker, host) {
        // The certificate is left from a route, and the name may now be an on-demand one.
        request(worker, host);
    }
}

/// Runs for a request that no route takes. Returns whether `host` has become an app's on-demand name.
pub async fn wait_for_app(worker: &Worker, host: &str) -> bool {
    let has_app = || worker.edge().on_demand_app(host).is_some();
    if !is_unknown(worker, host) {
        return false;
    }

    wait(worker, host, has_app).await;
    has_app()
}

fn is_unknown(worker: &Worker, host: &str) -> bool {
    let edge = worker.edge();
    let is_dashboard = edge.dashboard().is_some_and(|dashboard| dashboard.address.host == host);
    !is_dashboard
        && edge.on_demand_app(host).is_none()
        && worker.table().is_some_and(|table| !table.has_host(host))
}

async fn wait(worker: &Worker, host: &str, has_arrived: impl Fn() -> bool) {
    let began = Instant::now();
    while !has_arrived() && began.elapsed() < WAIT_MAX && request(worker, host) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a certificate may still come.
fn request(worker: &Worker, host: &str) -> bool {
    let edge = worker.edge();
    if !edge.has_on_demand || !host.contains('.') || !is_orderable(host) || is_internal(host) {
        return false;
    }

    match edge.on_demand.next_step(host, Instant::now()) {
        Step::Ask => worker.want_certificate(host),
        Step::Wait => true,
        Step::GiveUp => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_asked_about_once_and_a_flood_of_names_is_cut_off() {
        let (requests, now) = (Requests::default(), Instant::now());
        assert_eq!([0, 1].map(|_| requests.next_step("a.test", now)), [Step::Ask, Step::Wait]);
        requests.refuse("a.test");
        assert_eq!(requests.next_step("a.test", now), Step::GiveUp);

        let asked = (0..10_000).filter(|n| requests.next_step(&format!("{n}.test"), now) == Step::Ask);
        assert_eq!(asked.count(), NAMES_MAX - 1);
        assert_eq!(requests.next_step("a.test", now + REMEMBERED), Step::Ask);
    }
}
