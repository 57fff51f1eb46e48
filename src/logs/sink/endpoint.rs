//! A sink's address and credentials: their validation, and their removal from error messages.

use super::Protocol;
use crate::Error;
use data_encoding::BASE64;
use http::{HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

const FIELD_BYTES_MAX: usize = 4096;
const HEADERS_MAX: usize = 8;
const SHOWN_ERROR_BYTES_MAX: usize = 400;
/// RFC 5425, section 4.1.
const SYSLOG_PORT: u16 = 6514;
const SYSLOG_SCHEMES: [&str; 5] = ["syslog+tls", "syslog-tls", "syslogs", "tls", "tcp+tls"];

/// A destination as the user wrote it.
pub struct Destination<'a> {
    pub protocol: Protocol,
    pub url: &'a str,
    /// For the URL's user, or else a bearer token.
    pub password: &'a str,
    /// `Name: value` or `Name=value`.
    pub headers: &'a [String],
    pub allows_cleartext_credentials: bool,
}

/// Stored encrypted. It has no `Debug` on purpose.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    pub scheme: String,
    /// Without the brackets of IPv6.
    pub host: String,
    pub port: u16,
    /// Includes the query.
    path: String,
    pub headers: Vec<(String, String)>,
}

impl Destination<'_> {
    /// No error repeats the URL, which may hold a credential.
    pub fn parse(&self) -> Result<Endpoint, Error> {
        let fields = [self.url, self.password].into_iter().chain(self.headers.iter().map(String::as_str));
        if self.headers.len() > HEADERS_MAX || fields.into_iter().any(|field| field.len() > FIELD_BYTES_MAX) {
            return Err(invalid(&format!(
                "a sink has at most {HEADERS_MAX} headers, and each URL, password or header at most {FIELD_BYTES_MAX} bytes"
            )));
        }

        let (mut endpoint, login) = self.parse_url()?;
        let has_credentials = login.is_some() || !self.password.is_empty();
        if self.protocol == Protocol::Syslog {
            if has_credentials || !self.headers.is_empty() || endpoint.path != "/" {
                return Err(invalid(
                    "a syslog sink has only a host and a port: no user, password, header or path",
                ));
            }
            return Ok(endpoint);
        }

        endpoint.path = complete_path(self.protocol, &endpoint.path);
        endpoint.headers =
            self.headers.iter().map(|header| parse_header(header)).collect::<Result<_, _>>()?;
        if has_credentials {
            if endpoint.headers.iter().any(|(name, _)| name == "authorization") {
                return Err(invalid("give either an Authorization header or a password, not both"));
            }
            let value = self.authorization(login.as_deref())?;
            endpoint.headers.push(parse_header(&format!("authorization: {value}"))?);
        }

        // Loki's tenant id is no credential.
        let has_secret = endpoint.headers.iter().any(|(name, _)| name != "x-scope-orgid");
        if has_secret
            && endpoint.scheme == "http"
            && !endpoint.is_local()
            && !self.allows_cleartext_credentials
        {
            return Err(invalid(
                "http:// would send the credentials unencrypted: use https://, or add --insecure",
            ));
        }
        Ok(endpoint)
    }

    /// Also returns the `USER[:PASSWORD]` of the URL.
    fn parse_url(&self) -> Result<(Endpoint, Option<String>), Error> {
        let is_syslog = self.protocol == Protocol::Syslog;
        let (implied, example) = match is_syslog {
            true => ("syslog+tls", "syslog+tls://HOST:6514"),
            false => ("https", "https://HOST[:PORT][/PATH], and percent-encode any password in it"),
        };
        let malformed = || invalid(&format!("invalid URL: write it as {example}"));

        let (scheme, rest) = self.url.trim().split_once("://").unwrap_or((implied, self.url.trim()));
        let (scheme, default_port) = match (is_syslog, scheme.to_ascii_lowercase().as_str()) {
            (true, scheme) if SYSLOG_SCHEMES.contains(&scheme) => (implied, SYSLOG_PORT),
            (true, _) => return Err(invalid(&format!("syslog is sent only over TLS: use {example}"))),
            (false, "https") => ("https", 443),
            (false, "http") => ("http", 80),
            (false, _) => return Err(invalid("the URL must start with https:// or http://")),
        };

        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (login, address) = authority.rsplit_once('@').map_or((None, authority), |(a, b)| (Some(a), b));
        let uri: Uri = format!("{scheme}://{address}{path}").parse().map_err(|_| malformed())?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(malformed)?;
        let port = match address.strip_prefix(host) {
            Some("") => default_port,
            _ => uri.port_u16().filter(|port| *port != 0).ok_or_else(malformed)?,
        };

        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let endpoint = Endpoint {
            scheme: scheme.to_owned(),
            host: host.trim_matches(['[', ']']).to_ascii_lowercase(),
            port,
            path: format!("/{}{query}", uri.path().trim_matches('/')),
            headers: Vec::new(),
        };
        Ok((endpoint, login.map(str::to_owned)))
    }

    fn authorization(&self, login: Option<&str>) -> Result<String, Error> {
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let pair = match login.map(|login| (login, login.split_once(':'))) {
            None => return Ok(format!("Bearer {}", self.password)),
            Some((user, None)) => format!("{}:{}", decode(user), self.password),
            Some((login, Some(_))) if self.password.is_empty() => decode(login),
            Some(_) => return Err(invalid("the URL already has a password: give only one")),
        };
        Ok(format!("Basic {}", BASE64.encode(pair.as_bytes())))
    }
}

impl Endpoint {
    /// The scheme, host and port.
    pub fn origin(&self) -> String {
        match self.host.contains(':') {
            true => format!("{}://[{}]:{}", self.scheme, self.host, self.port),
            false => format!("{}://{}:{}", self.scheme, self.host, self.port),
        }
    }

    pub fn url(&self) -> String {
        format!("{}{}", self.origin(), self.path)
    }

    /// The same OTLP receiver's endpoint for traces.
    pub fn for_spans(&self) -> Self {
        let (path, query) = self.path.split_at(self.path.find('?').unwrap_or(self.path.len()));
        let base = path.strip_suffix("/logs").unwrap_or(path);
        Self { path: format!("{base}/traces{query}"), ..self.clone() }
    }

    pub fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Removes the credentials that an error might repeat, and shortens it.
    pub fn redact(&self, error: &str) -> String {
        let mut secrets: Vec<String> = Vec::new();
        for (_, value) in self.headers.iter().filter(|(name, _)| name != "x-scope-orgid") {
            let token = value.rsplit(' ').next().unwrap_or_default();
            let pair = BASE64.decode(token.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            secrets.extend(pair.and_then(|pair| Some(pair.split_once(':')?.1.to_owned())));
            secrets.push(token.to_owned());
        }

        // A token in a URL is long. Short words, such as `push`, also occur in explanations.
        for part in self.path.split(['/', '?', '&', '=']).filter(|part| part.len() >= 8) {
            secrets.extend([part.to_owned(), percent_decode_str(part).decode_utf8_lossy().into_owned()]);
        }
        secrets.retain(|secret| secret.len() >= 4);
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));

        let mut shown =
            secrets.iter().fold(error.to_owned(), |text, secret| text.replace(secret, "[redacted]"));
        shown.truncate(shown.floor_char_boundary(SHOWN_ERROR_BYTES_MAX));
        shown
    }
}

/// Adds the protocol's path to a base URL, as OpenTelemetry's exporters do. A path that ends like the
/// protocol's is complete.
fn complete_path(protocol: Protocol, written: &str) -> String {
    let (path, query) = written.split_at(written.find('?').unwrap_or(written.len()));
    let path = path.trim_end_matches('/');
    match protocol {
        Protocol::Otlp if !path.ends_with("/logs") => format!("{path}/v1/logs{query}"),
        Protocol::Loki if path == "/loki" => format!("/loki/api/v1/push{query}"),
        Protocol::Loki if !path.ends_with("/push") => format!("{path}/loki/api/v1/push{query}"),
        _ => format!("{path}{query}"),
    }
}

fn parse_header(text: &str) -> Result<(String, String), Error> {
    let parsed = text.split_once([':', '=']).and_then(|(name, value)| {
        HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
        Some((HeaderName::try_from(name.trim()).ok()?.as_str().to_owned(), value.trim().to_owned()))
    });

    let (name, value) = parsed
        .ok_or_else(|| invalid("invalid header or token: write a header as \"Name: value\", on one line"))?;
    if name.starts_with("content-") || name == "transfer-encoding" {
        return Err(invalid(&format!("the header {name} cannot be set")));
    }
    Ok((name, value))
}

fn invalid(message: &str) -> Error {
    Error::Invalid(message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::Protocol::{Loki, Otlp, Syslog};
    use super::*;

    fn parse(protocol: Protocol, url: &str, password: &str, headers: &[&str]) -> Result<Endpoint, String> {
        let headers: Vec<String> = headers.iter().map(ToString::to_string).collect();
        let destination =
            Destination { protocol, url, password, headers: &headers, allows_cleartext_credentials: false };
        destination.parse().map_err(|error| error.to_string())
    }

    #[test]
    fn header_may_have_text_that_is_not_ascii() {
        assert_eq!(parse_header("X-Site: Zürich").unwrap(), ("x-site".to_owned(), "Zürich".to_owned()));
    }

    #[test]
    fn urls_are_completed() {
        for (protocol, written, expected) in [
            (Syslog, "logs.test", "syslog+tls://logs.test:6514/"),
            (Syslog, " TLS://[::1]:514/ ", "syslog+tls://[::1]:514/"),
            (Otlp, "http://collector:4318", "http://collector:4318/v1/logs"),
            (Otlp, "gateway.test/otlp/", "https://gateway.test:443/otlp/v1/logs"),
            (Otlp, "https://a.test/v1/logs?key=1", "https://a.test:443/v1/logs?key=1"),
            (Loki, "http://loki:3100/", "http://loki:3100/loki/api/v1/push"),
            (Loki, "http://loki:3100/loki/api/v1/push", "http://loki:3100/loki/api/v1/push"),
        ] {
            assert_eq!(parse(protocol, written, "", &[]).map(|it| it.url()).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn errors_name_the_fault_without_the_url() {
        for (protocol, url, headers, expected) in [
            (Syslog, "udp://hunter2:514", &[][..], "only over TLS"),
            (Syslog, "tls://a:hunter2@logs.test", &[], "only a host and a port"),
            (Otlp, "grpc://hunter2", &[], "must start with https://"),
            (Otlp, "https://a:hunter2/x@logs.test", &[], "percent-encode"),
            (Loki, "https://logs.test:99999/hunter2", &[], "invalid URL"),
            (Loki, "https:///hunter2", &[], "invalid URL"),
            (Loki, "http://a:hunter2@logs.test", &[], "--insecure"),
            (Loki, "https://logs.test", &["hunter2"], "invalid header"),
            (Loki, "https://logs.test", &["A: hunter2\r\nB: c"], "invalid header"),
        ] {
            let error = parse(protocol, url, "", headers).map(drop).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
        }
    }

    #[test]
    fn credentials_become_headers_and_are_redacted() {
        let headers = ["X-Scope-OrgID=team-a", "Api-Key: key-1234"];
        let endpoint = parse(Loki, "https://ann:p%2Fssw@logs.test/t0ken-in-path", "", &headers).unwrap();
        assert_eq!(endpoint.headers[2], ("authorization".into(), "Basic YW5uOnAvc3N3".into()));
        assert_eq!(
            endpoint.redact("team-a: p/ssw YW5uOnAvc3N3 key-1234 /t0ken-in-path/loki"),
            "team-a: [redacted] [redacted] [redacted] /[redacted]/loki"
        );

        let bearer = parse(Otlp, "http://127.0.0.1:4318", "secret", &[]).unwrap();
        assert_eq!(bearer.headers, [("authorization".into(), "Bearer secret".into())]);
    }
}
