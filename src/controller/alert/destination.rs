//! The destinations that an administrator allows for tenants' receivers.
//!
//! A receiver's URL is compared part by part, as the client that sends to it parses it. The list is checked
//! again for each delivery, so narrowing it takes effect at once.

use super::chat::Chat;
use super::receiver::{Endpoint, Receiver, SmtpTls};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::DESTINATION_LIST;
use nodectl_model::tenant::self_service::ALERT_DESTINATIONS;
use reqwest::Url;
use std::fmt;

const BYTES_MAX: usize = 300;
const SMTP_PORTS: [u16; 3] = [25, 465, 587];

/// One entry of the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// `https`, `http` or `smtp`.
    scheme: String,
    /// It stands for the hosts under `host`, and not for that host itself.
    is_wildcard: bool,
    host: String,
    /// `None` is the usual port or ports of the scheme.
    port: Option<u16>,
    /// Without a slash at the end.
    path: String,
}

impl Destination {
    /// Reads `[SCHEME://][*.]HOST[:PORT][/PATH]`. The error does not repeat the text, which may hold a secret.
    pub fn parse(text: &str) -> Result<Self, String> {
        let invalid = |problem: &str| {
            format!(
                "invalid destination ({problem}): write it as hooks.slack.com, https://*.example.com/hooks or \
                 smtp://mail.example.com"
            )
        };
        if text.len() > BYTES_MAX {
            return Err(invalid(&format!("the limit is {BYTES_MAX} bytes")));
        }

        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("https", text.trim()));
        let (is_wildcard, rest) = rest.strip_prefix("*.").map_or((false, rest), |rest| (true, rest));
        let rest = rest.strip_suffix("/*").unwrap_or(rest);
        let url = Url::parse(&format!("{scheme}://{rest}")).map_err(|error| invalid(&error.to_string()))?;
        let (scheme, host, path) = (scheme_of(&url), host_of(&url), url.path().trim_end_matches('/'));

        let problem = if !matches!(scheme, "https" | "http" | "smtp") {
            "the scheme must be https, http or smtp"
        } else if host.is_empty() {
            "it has no host"
        } else if !url.username().is_empty() || url.password().is_some() {
            "it cannot have a user or a password"
        } else if url.query().is_some() || url.fragment().is_some() {
            "it ends after its path"
        } else if rest.contains('*') {
            "* can only be the first label of the host"
        } else if is_wildcard && (!host.contains('.') || host.parse::<std::net::IpAddr>().is_ok()) {
            "* must be followed by a domain of at least two labels"
        } else if scheme == "smtp" && !path.is_empty() {
            "an SMTP server has no path"
        } else {
            return Ok(Self {
                scheme: scheme.to_owned(),
                is_wildcard,
                host,
                port: url.port(),
                path: path.to_owned(),
            });
        };
        Err(invalid(problem))
    }

    fn allows(&self, receiver: &Receiver, url: &Url) -> bool {
        let host = host_of(url);
        let is_host = match host.strip_suffix(self.host.as_str()) {
            Some(labels) if self.is_wildcard => labels.len() > 1 && labels.ends_with('.'),
            Some(labels) => labels.is_empty(),
            None => false,
        };

        let is_port = if self.scheme == "smtp" {
            let port = url.port().unwrap_or(receiver.tls.unwrap_or(SmtpTls::Starttls).default_port());
            self.port.map_or(SMTP_PORTS.contains(&port), |allowed| allowed == port)
        } else {
            url.port() == self.port
        };

        scheme_of(url) == self.scheme && is_host && is_port && self.allows_path(url.path())
    }

    fn allows_path(&self, path: &str) -> bool {
        let Some(rest) = path.strip_prefix(self.path.as_str()) else { return false };
        // The parser has resolved `..`, but some servers also resolve it after decoding, or before a `;`.
        let may_climb =
            ["%2f", "%5c", "%25", "%2e", ";"].iter().any(|part| rest.to_ascii_lowercase().contains(*part));
        self.path.is_empty() || ((rest.is_empty() || rest.starts_with('/')) && !may_climb)
    }
}

/// The normal form, which [`Destination::parse`] reads back.
impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        let wildcard = if self.is_wildcard { "*." } else { "" };
        write!(f, "{}://{wildcard}{}{port}{}", self.scheme, self.host, self.path)
    }
}

/// The allowed destinations, in their normal form.
pub fn list(state: &ClusterState) -> Vec<String> {
    state.readable(&DESTINATION_LIST, ALERT_DESTINATIONS).unwrap_or_default()
}

/// Whether one of `destinations` covers the address that the receiver's messages go to. For an app of the cluster, the
/// network policy decides instead.
pub fn is_allowed(destinations: &[String], receiver: &Receiver, endpoint: &Endpoint) -> bool {
    if receiver.app_call(endpoint).is_some() {
        return true;
    }

    // ntfy takes its messages at the parent of the topic's path.
    let derived = Chat::of(receiver.kind).and_then(|chat| chat.post_url(&endpoint.url));
    let url = derived.as_ref().unwrap_or(&endpoint.url);
    let mut parsed = destinations.iter().filter_map(|text| Destination::parse(text).ok());
    parsed.any(|destination| destination.allows(receiver, url))
}

fn scheme_of(url: &Url) -> &str {
    if url.scheme() == "smtps" { "smtp" } else { url.scheme() }
}

/// The parser leaves the case of an SMTP host as it is.
fn host_of(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alert::receiver::Kind;

    #[test]
    fn a_url_is_allowed_only_if_every_part_matches() {
        let list =
            ["hooks.chat.test/services", "https://*.corp.test", "http://127.0.0.1:9000", "smtp://mail.test"]
                .map(str::to_owned);

        for (url, expected) in [
            ("https://hooks.chat.test/services/T1/secret?a=b", true),
            ("https://ann:pw@HOOKS.chat.test.:443/services", true),
            ("https://a.b.corp.test/any%2Fpath", true),
            ("http://127.0.0.1:9000/", true),
            ("smtps://Mail.test", true),
            ("smtp://mail.test:25", true),
            ("http://hooks.chat.test/services", false),
            ("https://hooks.chat.test:8443/services", false),
            ("https://hooks.chat.test/services-old", false),
            ("https://hooks.chat.test/services/../admin", false),
            ("https://hooks.chat.test/services/%2e%2e/admin", false),
            ("https://hooks.chat.test/services/..%2Fadmin", false),
            ("https://hooks.chat.test/services/..;/admin", false),
            ("https://hooks.chat.test@other.test/services", false),
            ("https://other.test\\@hooks.chat.test/services", false),
            ("https://other.test/hooks.chat.test/services", false),
            ("https://hooks.chat.test.other.test/services", false),
            ("https://xhooks.chat.test/services", false),
            ("https://hooks.ch\u{430}t.test/services", false),
            ("https://corp.test/", false),
            ("https://notcorp.test/", false),
            ("http://127.0.0.1:9001/", false),
            ("smtp://mail.test:6379", false),
            ("https://mail.test/", false),
        ] {
            let endpoint = Endpoint::new(Kind::Webhook, url, "").unwrap();
            assert_eq!(is_allowed(&list, &Receiver::default(), &endpoint), expected, "{url}");
            assert!(!is_allowed(&[], &Receiver::default(), &endpoint));
        }
    }

    #[test]
    fn ntfy_receiver_cannot_post_above_an_allowed_path() {
        let list = ["push.test/hooks".to_owned()];
        let receiver = Receiver { kind: Kind::Ntfy, ..Receiver::default() };
        let allows = |url| is_allowed(&list, &receiver, &Endpoint::new(Kind::Ntfy, url, "").unwrap());
        assert!(allows("https://push.test/hooks/ops"));
        assert!(!allows("https://push.test/hooks"));
    }

    #[test]
    fn a_destination_has_one_normal_form() {
        for (text, expected) in [
            (" Hooks.Chat.test ", "https://hooks.chat.test"),
            ("HTTPS://*.corp.test:443/hooks/*", "https://*.corp.test/hooks"),
            ("http://[::1]:9000/", "http://[::1]:9000"),
            ("smtps://Mail.test:465", "smtp://mail.test:465"),
        ] {
            let destination = Destination::parse(text).unwrap();
            assert_eq!(destination.to_string(), expected);
            assert_eq!(Destination::parse(expected), Ok(destination));
        }
    }

    #[test]
    fn an_invalid_destination_is_refused_without_repeating_it() {
        for text in
            ["", "*", "*.com", "a.*.test", "ftp://a.test", "ann:hunter2@a.test", "a.test/?key=hunter2"]
        {
            let error = Destination::parse(text).unwrap_err();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
