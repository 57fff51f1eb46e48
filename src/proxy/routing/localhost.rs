//! Decides whether a client may use a name under `localhost`. Anybody can send such a name, so its address decides.

use super::forwarded::{Origin, Peer, forwarded_items, list_items, parse_address};
use crate::http::pages::Problem;
use http::{HeaderMap, HeaderName, StatusCode};
use nodectl_model::cluster::addresses::is_private;
use std::net::IpAddr;

/// The headers in which proxies and CDNs name the client, apart from `Forwarded`.
const ADDRESS_HEADERS: [&str; 5] =
    ["x-forwarded-for", "x-real-ip", "x-client-ip", "cf-connecting-ip", "true-client-ip"];
/// Further headers that show that a proxy has relayed the request.
const RELAY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-forwarded-host", "x-forwarded-port", "x-forwarded-proto", "x-forwarded-server"];

const NOT_PRIVATE: Problem = Problem::Notice {
    status: StatusCode::FORBIDDEN,
    html: "Names under localhost answer only clients on loopback and private networks. \
        To publish an app, give it a domain (see nodectl domain add).",
};
const UNTRUSTED_PROXY: Problem = Problem::Notice {
    status: StatusCode::FORBIDDEN,
    html: "Names under localhost do not answer requests with forwarding headers, unless they come from a \
        trusted proxy (see nodectl ingress set --trusted-proxies).",
};

/// # Errors
/// The client is not on a private network, or a proxy hides where it is.
pub fn check(
    peer: &Peer,
    origin: Origin,
    headers: &HeaderMap,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> Result<(), Problem> {
    if !is_private(origin.ip) {
        return Err(NOT_PRIVATE);
    }
    if !peer.is_trusted {
        let is_forwarding = |name: &HeaderName| {
            ADDRESS_HEADERS.contains(&name.as_str()) || RELAY_HEADERS.contains(&name.as_str())
        };
        return if headers.keys().any(is_forwarding) { Err(UNTRUSTED_PROXY) } else { Ok(()) };
    }

    // `origin` is a proxy's own address if the client's is unreadable, in another header, or behind a further proxy.
    let listed =
        ADDRESS_HEADERS.into_iter().flat_map(|name| list_items(headers, HeaderName::from_static(name)));
    let mut addresses = listed.chain(forwarded_items(headers, "for")).map(parse_address);
    let is_inside = |address: IpAddr| is_private(address) || is_trusted(address);
    if addresses.all(|address| address.is_some_and(is_inside)) { Ok(()) } else { Err(NOT_PRIVATE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 10.0.0.1 and 198.51.100.1 are trusted proxies.
    fn verdict(from: &str, sent: &[(&str, &str)]) -> Result<(), Problem> {
        let is_trusted = |ip: IpAddr| ["10.0.0.1", "198.51.100.1"].contains(&ip.to_string().as_str());
        let header = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        let headers: HeaderMap = sent.iter().map(header).collect();
        let from: IpAddr = from.parse().unwrap();
        let peer = Peer::with(from, false, is_trusted(from));
        check(&peer, peer.origin(&headers, is_trusted), &headers, is_trusted)
    }

    #[test]
    fn only_loopback_and_private_networks_are_answered() {
        for from in
            ["127.0.0.1", "::1", "10.0.0.1", "172.16.0.9", "100.64.0.9", "fd00::9", "::ffff:192.168.0.9"]
        {
            assert_eq!(verdict(from, &[]), Ok(()), "{from}");
        }
        for from in ["203.0.113.9", "172.32.0.9", "2001:db8::9", "::ffff:203.0.113.9", "198.51.100.1"] {
            assert_eq!(verdict(from, &[]), Err(NOT_PRIVATE), "{from}");
        }
    }

    #[test]
    fn untrusted_peer_with_forwarding_headers_is_refused() {
        for name in ["x-forwarded-for", "forwarded", "x-real-ip", "x-forwarded-proto", "cf-connecting-ip"] {
            assert_eq!(verdict("127.0.0.1", &[(name, "10.0.0.9")]), Err(UNTRUSTED_PROXY), "{name}");
            assert_eq!(verdict("203.0.113.9", &[(name, "10.0.0.9")]), Err(NOT_PRIVATE), "{name}");
        }
    }

    #[test]
    fn real_client_counts_behind_a_trusted_proxy() {
        for (from, name, value, is_answered) in [
            ("10.0.0.1", "x-forwarded-for", "192.168.0.9", true),
            ("198.51.100.1", "x-forwarded-for", "192.168.0.9", true),
            ("10.0.0.1", "x-forwarded-for", "192.168.0.9, 198.51.100.1", true),
            ("10.0.0.1", "forwarded", "for=\"[fd00::9]:4711\";proto=https", true),
            ("10.0.0.1", "x-forwarded-for", "203.0.113.9", false),
            ("10.0.0.1", "x-forwarded-for", "127.0.0.1, 203.0.113.9", false),
            ("10.0.0.1", "x-forwarded-for", "203.0.113.9, 192.168.0.9", false),
            ("10.0.0.1", "x-forwarded-for", "unknown", false),
            ("10.0.0.1", "forwarded", "for=203.0.113.9", false),
            ("10.0.0.1", "x-real-ip", "203.0.113.9", false),
        ] {
            assert_eq!(verdict(from, &[(name, value)]).is_ok(), is_answered, "{from} {name}: {value}");
        }
    }
}
