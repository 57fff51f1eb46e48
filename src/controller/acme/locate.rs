//! Finds out where a name leads, without asking the CA: by DNS, and by a request like that of an http-01 validation.
//!
//! The result is only the leader's view. Behind NAT, or with split DNS, the CA may see something else.

use futures_util::future::join_all;
use nodectl_base::clock;
use nodectl_base::outbound::{self, names, server};
use nodectl_model::ClusterState;
use nodectl_model::edge::{PROBE_RESPONSE, probe_prefix};
use nodectl_model::ingress::certificates::{NameLocation, NameTarget};
use nodectl_model::outside::guard::{self, Forbidden};
use reqwest::header::LOCATION;
use reqwest::{Response, StatusCode, Url};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;

/// For the lookup, and again for the requests. It allows for one lost packet.
const TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESSES_MAX: usize = 8;
/// Enough for a redirect to HTTPS and one to `www`.
const REDIRECTS_MAX: usize = 3;

/// The meaning of one response.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Found(NameTarget),
    Follow(Url),
}

pub(super) async fn locate(state: &ClusterState, host: &str) -> NameLocation {
    let addresses = match resolve(host).await {
        Ok(addresses) => addresses,
        Err(names::Error::NotFound) => return NameLocation::without_addresses(NameTarget::Elsewhere),
        Err(error) => {
            tracing::debug!(host, %error, "could not look up a host that needs a certificate");
            return NameLocation::without_addresses(NameTarget::Unknown);
        }
    };

    let mut checks = Vec::new();
    for address in &addresses {
        checks.push(identify(state, host, *address));
    }
    let targets = join_all(checks).await;
    combine(addresses.into_iter().zip(targets).collect())
}

async fn resolve(host: &str) -> Result<Vec<IpAddr>, names::Error> {
    let mut addresses =
        timeout(TIMEOUT, Box::pin(names::resolve_all(host))).await.map_err(|_| names::Error::Timeout)??;
    addresses.sort();
    addresses.truncate(ADDRESSES_MAX);
    Ok(addresses)
}

async fn identify(state: &ClusterState, host: &str, address: IpAddr) -> NameTarget {
    let probed = timeout(TIMEOUT, Box::pin(probe(state, host, address))).await;
    let is_outside_server = || {
        let mut servers = state.declared_service_keys().flat_map(|key| state.outside_status(&key).servers);
        servers.any(|server| server.address.ip() == address)
    };

    match probed {
        Ok(Some(NameTarget::Unknown) | None) | Err(_) if is_outside_server() => NameTarget::Elsewhere,
        Ok(Some(target)) => target,
        Ok(None) | Err(_) => NameTarget::Unknown,
    }
}

/// `None` if a request has failed, or may not be sent.
async fn probe(state: &ClusterState, host: &str, mut address: IpAddr) -> Option<NameTarget> {
    // A new path each time, because a CDN may have cached the old server's 404.
    let token = format!("{}{:x}", probe_prefix(state.cluster_id), clock::random_u64());
    let mut url = Url::parse(&format!("http://{host}/.well-known/acme-challenge/{token}")).ok()?;

    for _ in 0..=REDIRECTS_MAX {
        // A tenant chooses the name, and its owner the addresses and the redirects.
        match guard::check(state, address) {
            Err(Forbidden::Node) if !address.is_loopback() && !address.is_unspecified() => {
                return Some(NameTarget::Cluster);
            }
            Err(_) => return None,
            Ok(()) => server::check_not_local(address).ok()?,
        }

        let mut response = get(&url, address).await.ok()?;
        let body = response.chunk().await.ok()?.unwrap_or_default();
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        match interpret(&url, response.status(), location, &body) {
            Step::Found(target) => return Some(target),
            Step::Follow(next) => {
                if next.host() != url.host() {
                    address = *resolve(next.host_str()?).await.ok()?.first()?;
                }
                url = next;
            }
        }
    }
    None
}

async fn get(url: &Url, address: IpAddr) -> reqwest::Result<Response> {
    // Fails only if a provider is installed already.
    let _ = nodectl_base::outbound::tls::provider().install_default();
    let client = outbound::http_client()
        .no_proxy()
        .resolve(url.host_str().unwrap_or_default(), SocketAddr::new(address, 0))
        .redirect(reqwest::redirect::Policy::none())
        // As a CA does: the host has no certificate yet. The request carries no secret.
        .tls_danger_accept_invalid_certs(true)
        .user_agent("nodectl")
        .build()?;
    client.get(url.clone()).send().await
}

fn interpret(url: &Url, status: StatusCode, location: Option<&str>, body: &[u8]) -> Step {
    let next = location.filter(|_| status.is_redirection()).and_then(|location| url.join(location).ok());
    let is_followed = |next: &Url| {
        matches!(next.scheme(), "http" | "https")
            && next.port().is_none()
            && next.path() == url.path()
            && next.query().is_none()
    };

    match (next, status.as_u16()) {
        (Some(next), _) if is_followed(&next) => Step::Follow(next),
        (_, 200) if body == PROBE_RESPONSE.as_bytes() => Step::Found(NameTarget::Cluster),
        (_, 200..400 | 404 | 410) => Step::Found(NameTarget::Elsewhere),
        // A CDN may refuse this client and admit the CA.
        _ => Step::Found(NameTarget::Unknown),
    }
}

fn combine(targets: Vec<(IpAddr, NameTarget)>) -> NameLocation {
    let has = |wanted| targets.iter().any(|(_, target)| *target == wanted);
    let target = match (has(NameTarget::Cluster), has(NameTarget::Elsewhere)) {
        (true, false) => NameTarget::Cluster,
        (false, true) => NameTarget::Elsewhere,
        // With both, it depends on the address that the CA picks.
        _ => NameTarget::Unknown,
    };

    let others = targets.iter().filter(|(_, target)| *target != NameTarget::Cluster);
    NameLocation { target, other_addresses: others.map(|(address, _)| *address).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use NameTarget::{Cluster, Elsewhere, Unknown};

    #[test]
    fn only_a_clear_response_of_another_server_counts_against_a_name() {
        let url = Url::parse("http://a.test/p").unwrap();
        let follow = |next| Step::Follow(Url::parse(next).unwrap());
        for (status, location, body, expected) in [
            (200, None, "nodectl\n", Step::Found(Cluster)),
            (200, None, "<html>", Step::Found(Elsewhere)),
            (404, None, "", Step::Found(Elsewhere)),
            (403, None, "", Step::Found(Unknown)),
            (522, None, "", Step::Found(Unknown)),
            (301, Some("https://a.test/p"), "", follow("https://a.test/p")),
            (301, Some("//www.a.test/p"), "", follow("http://www.a.test/p")),
            (302, Some("/login"), "", Step::Found(Elsewhere)),
            (302, Some("http://a.test:2375/p"), "", Step::Found(Elsewhere)),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(interpret(&url, status, location, body.as_bytes()), expected, "{status} {location:?}");
        }
    }

    #[test]
    fn a_name_with_records_for_both_servers_has_no_verdict() {
        for (first, second, expected, others) in [
            (Cluster, Unknown, Cluster, 1),
            (Elsewhere, Unknown, Elsewhere, 2),
            (Cluster, Elsewhere, Unknown, 1),
            (Cluster, Cluster, Cluster, 0),
        ] {
            let location = combine(vec![([192, 0, 2, 1].into(), first), ([192, 0, 2, 2].into(), second)]);
            assert_eq!((location.target, location.other_addresses.len()), (expected, others));
        }
    }
}
