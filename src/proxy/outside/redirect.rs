//! Corrects a redirect to an outside server's own name or port, which visitors may not be able to reach, and which
//! would take them past the route's restrictions.

use super::Server;
use crate::table::Service;
use crate::upstream::exchange::UpstreamRequest;
use crate::worker::Worker;
use http::header::{HOST, LOCATION};
use http::{HeaderMap, HeaderValue};
use nodectl_model::routes::normal_host;
use std::net::IpAddr;

/// The request that a response belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Visit<'a> {
    pub request: &'a UpstreamRequest,
    pub is_https: bool,
}

/// Both ends of one request.
struct Ends<'a> {
    /// The visitor's `Host`, possibly with a port.
    authority: &'a str,
    is_https: bool,
    /// As the server received it.
    path: &'a str,
    server_port: u16,
    server_uses_tls: bool,
    is_server_name: &'a dyn Fn(&str) -> bool,
    has_route: &'a dyn Fn(&str) -> bool,
}

/// The parts of an absolute URL.
struct Location<'a> {
    /// `None` for a URL that starts with `//`.
    is_https: Option<bool>,
    host: String,
    port: Option<u16>,
    /// The path, query and fragment.
    target: &'a str,
}

pub fn correct(
    worker: &Worker,
    service: &Service,
    server: &Server,
    visit: Visit<'_>,
    response: &mut HeaderMap,
) {
    let is_server_name = |host: &str| {
        let declared = service.outside.iter().flat_map(|outside| &outside.names);
        let mut names = declared.chain(&server.listed.tls_name).chain(&server.service.host_header);
        names.any(|name| normal_host(name).is_some_and(|name| name == host))
            || host.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(server.listed.address.ip())
    };
    let corrected = || {
        let location = response.get(LOCATION)?.to_str().ok()?;
        let ends = Ends {
            authority: visit.request.headers.get(HOST)?.to_str().ok().filter(|host| !host.is_empty())?,
            is_https: visit.is_https,
            path: visit.request.uri.path(),
            server_port: server.listed.address.port(),
            server_uses_tls: server.uses_tls(),
            is_server_name: &is_server_name,
            has_route: &|host| worker.table().is_some_and(|table| table.has_host(host)),
        };
        HeaderValue::try_from(ends.corrected(location)?).ok()
    };

    if let Some(location) = corrected() {
        response.insert(LOCATION, location);
    }
}

impl Ends<'_> {
    /// `None` if the visitor can follow the redirect as it is.
    fn corrected(&self, url: &str) -> Option<String> {
        let location = Location::parse(url)?;
        let (own_host, own_port) = split_authority(self.authority)?;
        let is_https = location.is_https.unwrap_or(self.server_uses_tls);
        let has_server_scheme = is_https == self.server_uses_tls;
        let has_server_port = location.port.unwrap_or(if is_https { 443 } else { 80 }) == self.server_port;
        // The redirect to a directory shows a name or a port that only the server's configuration has.
        let adds_slash = has_server_scheme
            && location.target.split(['?', '#']).next().and_then(|path| path.strip_suffix('/'))
                == Some(self.path);

        // A redirect between two of the site's domains keeps its host, or it would loop.
        let host = if location.host == own_host || (self.has_route)(&location.host) {
            let is_wrong = has_server_port || (adds_slash && location.host == own_host);
            (location.port.is_some() && is_wrong).then_some(&location.host)?
        } else if (self.is_server_name)(&location.host) {
            (has_server_port || location.port.is_none() || adds_slash).then_some(&own_host)?
        } else {
            // Port 443 of an unknown host is usually another site.
            (adds_slash && has_server_port && self.server_port != 443).then_some(&own_host)?
        };

        let target = location.target;
        if is_https && !has_server_scheme && !self.is_https {
            // The server insists on HTTPS.
            return Some(format!("https://{host}{target}"));
        }
        let scheme = if self.is_https { "https" } else { "http" };
        let port = own_port.map_or_else(String::new, |port| format!(":{port}"));
        Some(format!("{scheme}://{host}{port}{target}"))
    }
}

impl<'a> Location<'a> {
    fn parse(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("//")?;
        let is_https = match scheme.to_ascii_lowercase().as_str() {
            "http:" => Some(false),
            "https:" => Some(true),
            "" => None,
            _ => return None,
        };

        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (host, port) = split_authority(authority)?;
        Some(Self { is_https, host, port, target })
    }
}

fn split_authority(authority: &str) -> Option<(String, Option<u16>)> {
    let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    Some((normal_host(authority)?.into_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result for a visitor of `/dir` at `visitor`. The server is `old.lan`, and `www.test` has a route too.
    fn corrected(visitor: &str, server: &str, url: &str) -> Option<String> {
        let (scheme, authority) = visitor.split_once("://").unwrap();
        let (server_scheme, port) = server.split_once(':').unwrap();
        let ends = Ends {
            authority,
            is_https: scheme == "https",
            path: "/dir",
            server_port: port.parse().unwrap(),
            server_uses_tls: server_scheme == "https",
            is_server_name: &|host| matches!(host, "old.lan" | "www.test"),
            has_route: &|host| host == "www.test",
        };
        ends.corrected(url)
    }

    #[test]
    fn a_redirect_to_the_servers_name_or_port_leads_to_the_visitors() {
        for (visitor, server, url, expected) in [
            ("https://a.test", "http:8080", "http://a.test:8080/x?y#z", "https://a.test/x?y#z"),
            ("https://a.test", "http:8080", "HTTP://Old.lan:8080", "https://a.test"),
            ("https://a.test", "http:8080", "//old.lan/x", "https://a.test/x"),
            ("http://a.test:81", "https:8443", "https://old.lan:8443/x", "http://a.test:81/x"),
            ("https://a.test", "https:8443", "https://www.test:8443/x", "https://www.test/x"),
            ("http://a.test", "http:80", "https://old.lan/dir", "https://a.test/dir"),
            ("https://a.test", "http:8080", "http://unknown.lan:8080/dir/?q", "https://a.test/dir/?q"),
            ("https://a.test", "http:9000", "http://a.test:8080/dir/", "https://a.test/dir/"),
        ] {
            assert_eq!(corrected(visitor, server, url).as_deref(), Some(expected), "{url}");
        }
    }

    #[test]
    fn other_redirects_stay() {
        for (server, url) in [
            ("http:8080", "/x//old.lan"),
            ("http:8080", "https://a.test/dir"),
            ("http:8080", "http://localhost:8080/callback"),
            ("http:8080", "http://old.lan:9090/x"),
            ("http:8080", "http://old.lan.test:8080/x"),
            ("http:8080", "http://old.lan@other.test/"),
            ("http:8080", "ftp://old.lan/x"),
            ("http:80", "https://docs.test/dir/"),
            ("https:443", "https://docs.test/dir/"),
            ("https:443", "https://www.test/dir"),
        ] {
            assert_eq!(corrected("http://a.test", server, url), None, "{url}");
        }
    }
}
