//! Determines a request's host (RFC 9112 §3.2, RFC 9113 §8.3.1). Pure.

use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Method, Version};
use nodectl_model::routes::normal_host;

/// The requested host, in normalized and original form.
#[derive(Debug, PartialEq, Eq)]
pub struct Host {
    /// Normalized as in routing rules; empty if the client named no host.
    pub name: String,
    /// As the client wrote it, with its port; this is sent to the backend. `None` if it named no host.
    pub authority: Option<HeaderValue>,
}

/// # Errors
/// The reason that the request is invalid, to show to the client.
pub fn of_request(parts: &Parts) -> Result<Host, &'static str> {
    let mut given = parts.headers.get_all(HOST).iter();
    let header = given.next();
    if given.next().is_some() {
        return Err("more than one Host");
    }

    let authority = match (parts.uri.authority(), header) {
        (Some(authority), header) => {
            if parts.version < Version::HTTP_2 && !matches!(parts.uri.scheme_str(), Some("http" | "https")) {
                return Err("unsupported scheme in the request target");
            }

            let value = HeaderValue::from_bytes(authority.as_str().as_bytes())
                .map_err(|_| "invalid characters in the host")?;
            // In HTTP/1 a proxy ignores `Host` when the target has a host; in HTTP/2 the two must agree.
            if parts.version >= Version::HTTP_2
                && header.is_some_and(|header| !header.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
            {
                return Err("Host and :authority differ");
            }

            value
        }
        (None, Some(header)) => header.clone(),
        (None, None) if parts.version >= Version::HTTP_11 => return Err("no Host"),
        (None, None) => return Ok(Host { name: String::new(), authority: None }),
    };

    let text = authority.to_str().map_err(|_| "invalid characters in the host")?;
    let name = normal_host(text).ok_or("invalid Host header")?.into_owned();
    Ok(Host { name, authority: Some(authority) })
}

/// Whether the proxy rejects this method. CONNECT would open a tunnel to anywhere, and TRACE would echo the
/// request's headers.
pub fn is_refused(method: &Method) -> bool {
    method == Method::CONNECT || method == Method::TRACE
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn host(version: Version, target: &str, hosts: &[&str]) -> Result<String, &'static str> {
        let mut request = Request::builder().version(version).uri(target);
        for host in hosts {
            request = request.header(HOST, *host);
        }
        of_request(&request.body(()).unwrap().into_parts().0).map(|host| host.name)
    }

    #[test]
    fn host_comes_from_target_or_header() {
        let (one, two) = (Version::HTTP_11, Version::HTTP_2);
        for (version, target, hosts, expected) in [
            (one, "/", &["A.localhost:8080"][..], Ok("a.localhost")),
            (one, "/", &["a."], Ok("a")),
            (one, "/", &[""], Ok("")),
            (one, "/", &[], Err("no Host")),
            (one, "/", &["a", "b"], Err("more than one Host")),
            (one, "/", &["a/b"], Err("invalid Host header")),
            (one, "/", &["me@a"], Err("invalid Host header")),
            (one, "http://b/x", &["a"], Ok("b")),
            (one, "ftp://b/x", &["a"], Err("unsupported scheme in the request target")),
            (one, "http://me@b/x", &["a"], Err("invalid Host header")),
            (Version::HTTP_10, "/", &[], Ok("")),
            (two, "http://a/x", &[], Ok("a")),
            (two, "http://a/x", &["A"], Ok("a")),
            (two, "http://a/x", &["b"], Err("Host and :authority differ")),
            (two, "/x", &[], Err("no Host")),
        ] {
            assert_eq!(host(version, target, hosts).as_deref(), expected.as_deref(), "{target} {hosts:?}");
        }
    }
}
