//! Connections to services outside the cluster: name resolution, TLS trust and HTTP clients. `apps` has the
//! exception: a URL that names an app of the cluster.

pub mod apps;
pub mod names;
#[cfg(target_os = "linux")]
pub mod port;
pub mod routes;
pub mod server;
pub mod tls;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{HeaderMap, RETRY_AFTER};
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

/// Just below the shortest connect timeout of a client, so that the error names DNS as the cause.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(9);

/// Starts every HTTP client. `reqwest`'s own resolver waits for DNS even for a name in /etc/hosts,
/// and asks Google's servers if /etc/resolv.conf lists none.
pub fn http_client() -> reqwest::ClientBuilder {
    // Parallel transfers are faster on connections of their own than as HTTP/2 streams on one.
    reqwest::Client::builder().dns_resolver(HostResolver).http1_only()
}

/// The delay in a `Retry-After` header, which holds seconds or a date (RFC 9110, section 10.2.3).
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    // Some chat services send fractions of a second.
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());

    seconds.or_else(|| {
        let now = UNIX_EPOCH + Duration::from_millis(crate::clock::now().unix_ms);
        httpdate::parse_http_date(text).ok()?.duration_since(now).ok()
    })
}

struct HostResolver;

impl Resolve for HostResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, names::resolve_all(name.as_str())).await;
            let ips = lookup.map_err(|_| names::failure_of(name.as_str(), names::Error::Timeout))??;
            Ok(Box::new(ips.into_iter().map(|ip| SocketAddr::new(ip, 0))) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_holds_seconds_or_a_date() {
        let parse = |text: &str| retry_after(&HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]));
        assert_eq!(parse("30"), Some(Duration::from_secs(30)));
        assert_eq!(parse("1.5"), Some(Duration::from_millis(1500)));
        assert!(parse("Wed, 01 Jan 2200 00:00:00 GMT").unwrap() > Duration::from_secs(3600));
        for invalid in ["-1", "inf", "NaN", "soon", "Thu, 01 Jan 1970 00:00:00 GMT"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
