//! Relays requests for the dashboard's host to the API port of a server.
//!
//! The proxy identifies itself with its hop certificate, for which servers serve the dashboard and nothing else.
//! Sessions are checked there. Each request gets a connection of its own: they are few, and many are streams.

use crate::api;
use crate::edge::Edge;
use crate::hop::Tls;
use crate::http::body::{Active, Reply};
use crate::http::forward::{Client, changing_over};
use crate::http::host::Host;
use crate::http::pages::Problem;
use crate::http::received::Received;
use crate::http::{headers, tunnel};
use crate::routing::forwarded::Origin;
use crate::worker::Worker;
use http::header::UPGRADE;
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body::Body;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use nodectl_model::routes::path_matches;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The dashboard's path, and that of its cookie on a host that it shares with apps.
pub const PREFIX: &str = "/ui";
/// Longer than the dashboard waits for a deploy.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(20);
/// Anyone may send these requests, and each takes one of a server's descriptors.
const REQUESTS_MAX: usize = 1024;
const REQUESTS_PER_CLIENT_MAX: usize = 128;

const NO_SERVER: Problem = Problem::Notice {
    status: StatusCode::SERVICE_UNAVAILABLE,
    html: "No server of the cluster answers. Try again in a moment.",
};

/// The requests in flight in this process, by client.
static REQUESTS: Mutex<BTreeMap<IpAddr, usize>> = Mutex::new(BTreeMap::new());

/// Counts a request until it is dropped.
#[derive(Debug)]
pub struct Slot(IpAddr);

impl Slot {
    fn take(client: IpAddr) -> Option<Self> {
        // One IPv6 subscriber has a whole /64.
        let client = match client {
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
            IpAddr::V4(_) => client,
        };

        let mut requests = REQUESTS.lock().unwrap_or_else(PoisonError::into_inner);
        let own = requests.get(&client).copied().unwrap_or(0);
        if own >= REQUESTS_PER_CLIENT_MAX || requests.values().sum::<usize>() >= REQUESTS_MAX {
            return None;
        }
        requests.insert(client, own + 1);
        Some(Self(client))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut requests = REQUESTS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(own) = requests.remove(&self.0).filter(|own| *own > 1) {
            requests.insert(self.0, own - 1);
        }
    }
}

/// Returns a server's response, or the proxy's own.
pub async fn relay(
    worker: &Worker,
    client: &Rc<Client>,
    (mut parts, body): (Parts, Incoming),
    host: Host,
    origin: Origin,
    active: Active,
) -> Response<Reply> {
    let edge = Arc::clone(&*worker.edge());
    let (servers, slot) = match admit(&edge, &parts, &host, origin) {
        Ok(admitted) => admitted,
        Err(problem) => return problem.response(active),
    };

    let body = Received::new(body, parts.version);
    let on_upgrade = parts.extensions.remove::<OnUpgrade>();
    let protocol = headers::wanted_upgrade(&parts).filter(|_| body.is_end_stream());
    let on_upgrade = on_upgrade.filter(|_| protocol.is_some());
    headers::prepare_request(&mut parts, host, &client.peer, origin, protocol, worker.fresh_request_id());
    // The audit log records this address, so not even a trusted proxy chooses it.
    let address = HeaderValue::try_from(origin.ip.to_string()).expect("addresses are visible ASCII");
    parts.headers.insert("x-real-ip", address);

    let mut response = match send(worker.hops.tls(), servers, Request::from_parts(parts, body)).await {
        Ok(response) => response,
        Err(error) => {
            tracing::debug!(%error, "could not relay a request for the dashboard");
            return NO_SERVER.response(active);
        }
    };

    let status = response.status();
    headers::prepare_response(response.headers_mut(), status);
    if status != StatusCode::SWITCHING_PROTOCOLS {
        return response.map(|body| Reply::Relayed { body, _held: (slot, active) });
    }

    let protocol = response.headers().get(UPGRADE).cloned();
    let Some((on_upgrade, protocol)) = on_upgrade.zip(protocol) else { return NO_SERVER.response(active) };
    let server = tunnel::upgraded(hyper::upgrade::on(&mut response));
    tunnel::spawn(on_upgrade, server, Rc::default(), None, (Rc::clone(client), slot, active));
    changing_over(client, response.into_parts().0, protocol)
}

/// Returns the servers' addresses for a request that is one for them.
fn admit<'a>(
    edge: &'a Edge,
    parts: &Parts,
    host: &Host,
    origin: Origin,
) -> Result<(&'a [String], Slot), Problem> {
    let dashboard = edge.dashboard().ok_or(NO_SERVER)?;
    let redirect = |path: &str| Problem::Redirect {
        status: StatusCode::TEMPORARY_REDIRECT,
        location: dashboard.address.url(path),
    };

    let path = parts.uri.path();
    if path == "/" {
        return Err(redirect(PREFIX));
    }
    if !path.starts_with(PREFIX) || !path_matches(PREFIX, path) {
        return Err(Problem::NoRule { host: host.name.clone() });
    }
    if !origin.is_https {
        return Err(redirect(parts.uri.path_and_query().map_or(PREFIX, |target| target.as_str())));
    }

    let slot = Slot::take(origin.ip).ok_or(Problem::RateLimited(Duration::from_secs(1)))?;
    Ok((dashboard.servers.as_slice(), slot))
}

async fn send(
    tls: Option<Arc<Tls>>,
    servers: &[String],
    request: Request<Received>,
) -> io::Result<Response<Incoming>> {
    let tls = tls.ok_or_else(|| io::Error::other("the proxy has no identity yet"))?;
    let stream = api::connect(servers, |stream| tls.connect_to_server(stream)).await?;

    let handshake = hyper::client::conn::http1::handshake::<_, Received>(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
    tokio::task::spawn_local(async move {
        // Errors reach the response or its body.
        let _ = connection.with_upgrades().await;
    });

    tokio::time::timeout(RESPONSE_TIMEOUT, sender.send_request(request)).await?.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_every_slot() {
        let take = |address: &str| Slot::take(address.parse().unwrap());
        let mut held: Vec<_> = std::iter::from_fn(|| take("2001:db8::1")).collect();

        assert_eq!(held.len(), REQUESTS_PER_CLIENT_MAX);
        assert!(take("2001:db8::2").is_none() && take("192.0.2.1").is_some());
        held.pop();
        assert!(take("2001:db8::2").is_some());
    }
}
