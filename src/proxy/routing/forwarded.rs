//! The client's address and scheme, and the headers that tell them to the app (RFC 7239, `X-Forwarded-*`).

use http::header::FORWARDED;
use http::{HeaderMap, HeaderName, HeaderValue};
use std::cell::OnceCell;
use std::net::{IpAddr, SocketAddr};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The other end of a connection. Its header values are made once for each connection.
#[derive(Debug)]
pub struct Peer {
    direct: Origin,
    /// It is a proxy whose forwarded headers are believed.
    pub is_trusted: bool,
    ip: HeaderValue,
    forwarded: HeaderValue,
    /// The HTTP/1 form of the fields that are the same for all requests of an untrusted client.
    encoded: OnceCell<Box<str>>,
}

/// The client of a request, which may be behind trusted proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub ip: IpAddr,
    pub is_https: bool,
}

impl Origin {
    pub fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    fn forwarded_element(self) -> HeaderValue {
        ascii(match self.ip {
            IpAddr::V4(ip) => format!("for={ip};proto={}", self.scheme()),
            IpAddr::V6(ip) => format!("for=\"[{ip}]\";proto={}", self.scheme()),
        })
    }
}

impl Peer {
    /// An untrusted client without TLS.
    pub fn new(ip: IpAddr) -> Self {
        Self::with(ip, false, false)
    }

    pub fn with(ip: IpAddr, is_tls: bool, is_trusted: bool) -> Self {
        let direct = Origin { ip: ip.to_canonical(), is_https: is_tls };
        Self {
            direct,
            is_trusted,
            ip: ascii(direct.ip.to_string()),
            forwarded: direct.forwarded_element(),
            encoded: OnceCell::new(),
        }
    }

    /// Returns the nearest address in the forwarding chain that is not a trusted proxy. Entries further left
    /// were written by that client, and prove nothing.
    pub fn origin(&self, headers: &HeaderMap, is_trusted: impl Fn(IpAddr) -> bool) -> Origin {
        let mut origin = self.direct;
        if !self.is_trusted {
            return origin;
        }

        for address in chain(headers, X_FORWARDED_FOR, "for").into_iter().rev().map_while(parse_address) {
            origin.ip = address;
            if !is_trusted(address) {
                break;
            }
        }

        if let Some(scheme) = chain(headers, X_FORWARDED_PROTO, "proto").first() {
            origin.is_https = scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss");
        }
        origin
    }

    /// Whether it names another client, and is not believed.
    pub fn is_untrusted_proxy(&self, headers: &HeaderMap) -> bool {
        !self.is_trusted && (headers.contains_key(X_FORWARDED_FOR) || headers.contains_key(FORWARDED))
    }

    /// Sets the forwarded headers, or extends those of a trusted proxy.
    pub fn set_headers(&self, headers: &mut HeaderMap, origin: Origin, authority: HeaderValue) {
        if !self.is_trusted {
            return self.set_direct_headers(headers, authority);
        }

        let scheme = HeaderValue::from_static(origin.scheme());
        let client = ascii(origin.ip.to_string());
        // Most proxies send only one of the two conventions. An app that reads the other must see the same client.
        if origin.ip != self.direct.ip {
            headers.entry(X_FORWARDED_FOR).or_insert_with(|| client.clone());
        }
        if origin != self.direct {
            headers.entry(FORWARDED).or_insert_with(|| origin.forwarded_element());
        }

        extend_list(headers, X_FORWARDED_FOR, &self.ip);
        extend_list(headers, FORWARDED, &self.forwarded);
        if origin.ip != self.direct.ip || !headers.contains_key(X_REAL_IP) {
            headers.insert(X_REAL_IP, client);
        }
        headers.entry(X_FORWARDED_PROTO).or_insert(scheme);
        headers.entry(X_FORWARDED_HOST).or_insert(authority);
    }

    /// Sets the forwarded headers of an untrusted client.
    pub fn set_direct_headers(&self, headers: &mut HeaderMap, authority: HeaderValue) {
        for (name, value) in self.connection_fields() {
            headers.insert(name, value);
        }
        headers.insert(X_FORWARDED_HOST, authority);
    }

    /// Appends the same headers to an HTTP/1 head.
    pub fn encode_direct_headers(&self, authority: &HeaderValue, output: &mut Vec<u8>) {
        let encoded = self.encoded.get_or_init(|| {
            let lines = self
                .connection_fields()
                .map(|(name, value)| format!("{name}: {}\r\n", String::from_utf8_lossy(value.as_bytes())));
            format!("{}x-forwarded-host: ", lines.concat()).into()
        });
        output.extend_from_slice(encoded.as_bytes());
        output.extend_from_slice(authority.as_bytes());
        output.extend_from_slice(b"\r\n");
    }

    fn connection_fields(&self) -> [(HeaderName, HeaderValue); 4] {
        [
            (X_FORWARDED_FOR, self.ip.clone()),
            (X_REAL_IP, self.ip.clone()),
            (X_FORWARDED_PROTO, HeaderValue::from_static(self.direct.scheme())),
            (FORWARDED, self.forwarded.clone()),
        ]
    }
}

/// Returns the items of the header `name`, or else the `parameter` of each element of `Forwarded`.
fn chain<'a>(headers: &'a HeaderMap, name: HeaderName, parameter: &str) -> Vec<&'a str> {
    if headers.contains_key(&name) {
        return list_items(headers, name).collect();
    }
    forwarded_items(headers, parameter)
}

/// Returns the items of a header that is a list.
pub(super) fn list_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    // Split as bytes: a client's invalid item must not hide the one that a proxy appended to it.
    let items = headers.get_all(name).into_iter().flat_map(|value| value.as_bytes().split(|b| *b == b','));
    items.map(|item| str::from_utf8(item).unwrap_or_default().trim())
}

/// Returns the `parameter` of each element of `Forwarded`.
pub(super) fn forwarded_items<'a>(headers: &'a HeaderMap, parameter: &str) -> Vec<&'a str> {
    let elements = list_items(headers, FORWARDED);
    let pairs = elements.flat_map(|element| element.split(';')).filter_map(|pair| pair.split_once('='));
    pairs
        .filter(|(key, _)| key.trim().eq_ignore_ascii_case(parameter))
        .map(|(_, value)| value.trim_matches('"'))
        .collect()
}

pub(super) fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = text.parse::<SocketAddr>().map(|address| address.ip());
    with_port.or_else(|_| text.trim_matches(['[', ']']).parse()).ok().map(|ip| ip.to_canonical())
}

fn extend_list(headers: &mut HeaderMap, name: HeaderName, item: &HeaderValue) {
    let items: Vec<&[u8]> = headers.get_all(&name).iter().chain([item]).map(HeaderValue::as_bytes).collect();
    let joined = HeaderValue::from_bytes(&items.join(&b", "[..])).unwrap_or_else(|_| item.clone());
    headers.insert(name, joined);
}

fn ascii(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("addresses are visible ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forward(is_trusted: bool, sent: &[(&str, &str)]) -> HeaderMap {
        let header =
            |(name, value): &(&str, &str)| (name.parse().unwrap(), value.as_bytes().try_into().unwrap());
        let mut headers: HeaderMap = sent.iter().map(header).collect();
        let peer = Peer::with([10, 0, 0, 1].into(), false, is_trusted);
        let origin = peer.origin(&headers, |ip| ip.to_string().starts_with("10."));
        peer.set_headers(&mut headers, origin, HeaderValue::from_static("a"));
        headers
    }

    #[test]
    fn client_is_the_nearest_untrusted_address() {
        for (name, value, client) in [
            ("x-forwarded-for", "192.0.2.6, 192.0.2.7, 10.0.0.2", "192.0.2.7"),
            ("x-forwarded-for", "é, 192.0.2.7:4711", "192.0.2.7"),
            ("x-forwarded-for", "192.0.2.6, unknown", "10.0.0.1"),
            ("forwarded", "for=192.0.2.6, For=\"[2001:db8::1]\";proto=https", "2001:db8::1"),
        ] {
            assert_eq!(forward(true, &[(name, value)])["x-real-ip"], client, "{value}");
            assert_eq!(forward(false, &[(name, value)])["x-real-ip"], "10.0.0.1", "{value}");
        }
    }

    #[test]
    fn headers_of_a_trusted_proxy_are_kept_and_extended() {
        let headers = forward(
            true,
            &[("x-forwarded-for", "192.0.2.7"), ("x-forwarded-proto", "https"), ("x-forwarded-host", "b")],
        );
        assert_eq!(headers["x-forwarded-for"], "192.0.2.7, 10.0.0.1");
        assert_eq!(headers["x-forwarded-proto"], "https");
        assert_eq!(headers["x-forwarded-host"], "b");
        assert_eq!(headers["forwarded"], "for=192.0.2.7;proto=https, for=10.0.0.1;proto=http");
    }
}
