//! Route settings beyond host, path prefix and process.
//!
//! One [`RouteOptions`] value travels unchanged from the manifest to the proxy. The Raft log, the
//! projection stream and the proxy's control socket all carry it as the JSON of
//! [`RouteOptions::encode`], so field and variant names are a stored format: never rename them.

use super::forward_auth::ForwardAuth;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// Conditions, actions and limits of a route. The default forwards every request unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteOptions {
    /// The path must end in one of these. Empty: any path.
    pub path_suffix: Vec<String>,
    pub path_regex: Option<String>,
    /// Upper case. Empty: any method.
    pub methods: Vec<String>,
    /// Keyed by lower-case header name.
    pub headers: BTreeMap<String, ValueMatch>,
    pub query: BTreeMap<String, ValueMatch>,
    /// Share of the otherwise matching requests that the route takes, 0 to 100.
    pub percent: Option<u8>,

    /// URL or path that replaces the matched part of the path in a redirect.
    pub redirect: Option<String>,
    /// `None`: 308.
    pub redirect_status: Option<u16>,
    /// Path that replaces the matched part of the path before forwarding.
    pub rewrite: Option<String>,
    pub strip_prefix: bool,
    /// Headers to set; `None` removes the header.
    pub request_headers: BTreeMap<String, Option<String>>,
    pub response_headers: BTreeMap<String, Option<String>>,

    pub tls: TlsMode,
    /// Makes certificates on-demand: the path at which the app approves each name. `tls` is then `Auto`.
    pub ask: Option<String>,
    /// `None`: redirect if `tls` is on.
    pub https_redirect: Option<bool>,
    /// Value of `Strict-Transport-Security`.
    pub hsts: Option<String>,

    /// The container's port. `None`: that of the process.
    pub target_port: Option<u16>,
    pub protocol: Protocol,
    /// Time allowed for the response head. `None`: the proxy's default.
    pub timeout_ms: Option<u64>,
    pub connect_timeout_ms: Option<u64>,
    /// Longest pause in a response body. `None`: unlimited.
    pub idle_timeout_ms: Option<u64>,
    /// Further attempts after an instance received a request and failed.
    pub retries: Option<u8>,
    /// `Some(false)`: each HTTP/1 request gets a new connection to the app.
    pub reuse_connections: Option<bool>,
    /// Receives a request's body before an instance gets the request.
    pub buffer_requests: bool,
    /// Reads a response's body ahead of a slow client.
    pub buffer_responses: bool,
    /// Pins each client to one instance with a cookie.
    pub sticky: bool,
    pub compress: bool,
    /// `Some(false)`: no response comes from the proxy's cache. Needs feature level 9.
    pub cache: Option<bool>,

    pub max_body_bytes: Option<u64>,
    pub rate_limit: Option<RateLimit>,
    /// User name to bcrypt hash. Empty: no authentication.
    pub basic_auth: BTreeMap<String, String>,
    /// Client networks in CIDR notation. Empty: all clients.
    pub allow: Vec<String>,
    /// Admits only users of the cluster's identity provider.
    pub sign_in: Option<SignIn>,
    /// Admits only requests that another app approves.
    pub forward_auth: Option<ForwardAuth>,
    /// The route is meant to have less protection than the routes whose requests it takes. Needs feature level 8.
    pub open: bool,
    /// Only in routing tables: the route restricts access, and its release [protects pages](super::pages).
    pub protects_page: bool,
    /// Only in routing tables: the app does not get the password of HTTP Basic authentication.
    pub hides_password: bool,
    pub maintenance: Option<Maintenance>,
    /// Replaces the proxy's own 502, 503 and 504 pages.
    pub error_html: Option<String>,

    /// `None`: on.
    pub access_log: Option<bool>,
    /// Starts a W3C trace for requests without a valid `traceparent`.
    pub trace: bool,
}

/// The users that a route admits.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SignIn {
    /// A user must be in one of these. Empty: every user.
    pub groups: Vec<String>,
}

/// An older proxy ignores `sign_in` or `forward_auth`, and would serve the route to everyone. The encoded `allow`
/// of such a route is therefore this list, which matches no client, and the real one has another name.
const ALLOW_NOBODY: [&str; 1] = ["sign-in"];

#[derive(Deserialize)]
struct MovedAllow {
    #[serde(default)]
    allow_signed_in: Vec<String>,
}

/// A condition on a header or a query parameter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueMatch {
    Present,
    Absent,
    OneOf(Vec<String>),
    Regex(String),
}

/// Source of a route's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// The route does not ask for HTTPS.
    #[default]
    Off,
    /// Ordered through ACME.
    Auto,
    /// Uploaded by an operator.
    Manual,
}

/// Protocol between the proxy and the app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// HTTP/2 for gRPC calls, HTTP/1.1 for everything else.
    #[default]
    Auto,
    Http1,
    /// HTTP/2 with prior knowledge, without TLS.
    H2c,
}

/// Request rate allowed for one client address on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RateLimit {
    pub requests: u32,
    pub period_ms: u64,
    /// Requests allowed at once after a pause.
    pub burst: u32,
}

/// Body of the 503 response of a route under maintenance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Maintenance {
    /// Plain text, shown on the standard error page.
    Message(String),
    /// A complete HTML document.
    Html(String),
}

/// Most routes have no options, and share this value.
static DEFAULT: LazyLock<Arc<RouteOptions>> = LazyLock::new(Arc::default);

impl RouteOptions {
    pub fn is_default(&self) -> bool {
        *self == **DEFAULT
    }

    /// Whether matching depends on more than host and path prefix.
    pub fn has_conditions(&self) -> bool {
        !self.has_same_conditions(&DEFAULT)
    }

    pub fn has_same_conditions(&self, other: &Self) -> bool {
        self.path_suffix == other.path_suffix
            && self.path_regex == other.path_regex
            && self.methods == other.methods
            && self.headers == other.headers
            && self.query == other.query
            && self.percent == other.percent
    }

    /// Whether the route is closed to some clients.
    pub fn restricts_access(&self) -> bool {
        !self.basic_auth.is_empty() || !self.allow.is_empty() || self.identifies_users()
    }

    fn identifies_users(&self) -> bool {
        self.sign_in.is_some() || self.forward_auth.is_some()
    }

    /// Allows only an address that no client has, since an empty `allow` admits all.
    pub fn admit_nobody(&mut self) {
        self.allow = vec!["0.0.0.0/32".to_owned()];
    }

    /// Takes over the options with which `other` restricts access.
    pub fn restrict_like(&mut self, other: &Self) {
        self.basic_auth.clone_from(&other.basic_auth);
        self.allow.clone_from(&other.allow);
        self.sign_in.clone_from(&other.sign_in);
        self.forward_auth.clone_from(&other.forward_auth);
    }

    /// Whether `other` may admit clients that these options refuse.
    pub fn is_bypassed_by(&self, other: &Self) -> bool {
        self.restricts_access()
            && (&self.basic_auth, &self.allow, &self.sign_in, &self.forward_auth)
                != (&other.basic_auth, &other.allow, &other.sign_in, &other.forward_auth)
    }

    /// Whether the app sees another path than the client sent.
    pub fn changes_path(&self) -> bool {
        self.strip_prefix || self.rewrite.is_some()
    }

    pub fn redirects_to_https(&self) -> bool {
        self.https_redirect.unwrap_or(self.tls != TlsMode::Off)
    }

    /// Whether the route has HTTPS, or says that it wants none.
    pub fn chooses_scheme(&self) -> bool {
        self.tls != TlsMode::Off || self.https_redirect.is_some()
    }

    /// Whether the route is meant to ask for a password over plain HTTP. A manifest says so with `tls = "off"`.
    pub fn wants_plain_password(&self) -> bool {
        !self.basic_auth.is_empty() && self.tls == TlsMode::Off && self.https_redirect == Some(false)
    }

    /// Returns canonical JSON without the fields that have their default, or the empty string if all do.
    /// A field added later therefore changes no release hash.
    pub fn encode(&self) -> String {
        if self.is_default() {
            return String::new();
        }

        let mut fields = self.changed_fields();
        if self.identifies_users()
            && let Some(allow) = fields.insert("allow".into(), ALLOW_NOBODY.to_vec().into())
        {
            fields.insert("allow_signed_in".into(), allow);
        }
        Value::Object(fields).to_string()
    }

    /// Reads the output of [`Self::encode`].
    ///
    /// # Errors
    /// The text is not JSON of this type.
    pub fn decode(json: &str) -> Result<Arc<Self>, serde_json::Error> {
        if json.is_empty() {
            return Ok(Arc::clone(&DEFAULT));
        }

        let mut options: Self = serde_json::from_str(json)?;
        if options.identifies_users() {
            options.allow = serde_json::from_str::<MovedAllow>(json)?.allow_signed_in;
        }
        Ok(Arc::new(options))
    }

    /// These options with `placeholder` for every value that may be a credential. A condition on a header
    /// or a query parameter is a common way to admit only a CDN or a webhook's sender.
    pub fn without_credentials(&self, placeholder: &str) -> Self {
        let mut options = self.clone();
        let mut values: Vec<&mut String> = options.request_headers.values_mut().flatten().collect();
        values.extend(options.basic_auth.values_mut());
        for condition in options.headers.values_mut().chain(options.query.values_mut()) {
            match condition {
                ValueMatch::OneOf(accepted) => values.extend(accepted),
                ValueMatch::Regex(pattern) => values.push(pattern),
                ValueMatch::Present | ValueMatch::Absent => {}
            }
        }

        values.into_iter().for_each(|value| *value = placeholder.to_owned());
        for url in options.ask.iter_mut().chain(options.forward_auth.as_mut().map(|auth| &mut auth.url)) {
            if let Some((path, _)) = url.split_once('?') {
                *url = format!("{path}?{placeholder}");
            }
        }
        options
    }

    /// Returns `name=value` for each setting in use, for display. Values that may be credentials, and
    /// whole pages, are replaced by a fingerprint that still shows when they change.
    pub fn summary(&self) -> Vec<String> {
        if self.is_default() {
            return Vec::new();
        }

        let describe = |(name, value): (String, Value)| match (name.as_str(), &value) {
            (_, Value::Bool(true)) => name,
            ("error_html", Value::String(page)) => {
                format!("{name}=#{}", &blake3::hash(page.as_bytes()).to_hex()[..4])
            }
            (_, Value::String(text)) => format!("{name}={text}"),
            ("sign_in", _) => match self.sign_in.as_ref().filter(|sign_in| !sign_in.groups.is_empty()) {
                Some(sign_in) => format!("{name}={}", sign_in.groups.join(",")),
                None => name,
            },
            ("basic_auth" | "request_headers" | "maintenance", Value::Object(entries)) => {
                let keys: Vec<&str> = entries.keys().map(String::as_str).collect();
                let fingerprint = blake3::hash(value.to_string().as_bytes()).to_hex();
                format!("{name}={}#{}", keys.join(","), &fingerprint[..4])
            }
            _ => format!("{name}={value}"),
        };

        let written = Self { protects_page: false, hides_password: false, ..self.clone() };
        written.changed_fields().into_iter().map(describe).collect()
    }

    fn changed_fields(&self) -> serde_json::Map<String, Value> {
        let json = |options: &Self| serde_json::to_value(options).expect("all map keys are strings");
        let (mut value, defaults) = (json(self), json(&DEFAULT));
        value.sort_all_objects();
        let Value::Object(mut fields) = value else { unreachable!("a struct serialises as an object") };
        fields.retain(|name, value| defaults[name] != *value);
        fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_query_of_ask_may_be_a_credential() {
        for (ask, shown) in [("/check", "/check"), ("/check?token=secret", "/check?hidden")] {
            let options = RouteOptions { ask: Some(ask.into()), ..RouteOptions::default() };
            assert_eq!(options.without_credentials("hidden").ask.as_deref(), Some(shown));
        }
    }

    #[test]
    fn encoding_is_stable_and_omits_defaults() {
        assert_eq!(RouteOptions::default().encode(), "");
        let options = RouteOptions {
            tls: TlsMode::Auto,
            headers: [("x-beta".into(), ValueMatch::Present)].into(),
            response_headers: [("server".into(), None)].into(),
            retries: Some(0),
            ..RouteOptions::default()
        };

        let json =
            r#"{"headers":{"x-beta":"present"},"response_headers":{"server":null},"retries":0,"tls":"auto"}"#;
        assert_eq!(options.encode(), json);
        assert_eq!(*RouteOptions::decode(json).unwrap(), options);
    }

    #[test]
    fn reader_that_ignores_sign_in_finds_an_allow_list_that_matches_nobody() {
        for allow in [vec![], vec!["10.0.0.0/8".to_owned()]] {
            let options = RouteOptions { sign_in: Some(SignIn::default()), allow, ..RouteOptions::default() };
            let json = options.encode();

            assert_eq!(
                serde_json::from_str::<Value>(&json).unwrap()["allow"],
                serde_json::json!(["sign-in"])
            );
            assert_eq!(*RouteOptions::decode(&json).unwrap(), options);
        }
    }

    #[test]
    fn summary_hides_credentials_but_shows_that_they_changed() {
        let summary = |hash: &str| {
            RouteOptions { basic_auth: [("ann".into(), hash.into())].into(), ..Default::default() }.summary()
        };
        assert!(summary("secret")[0].starts_with("basic_auth=ann#"));
        assert!(!summary("secret")[0].contains("secret"));
        assert_ne!(summary("secret"), summary("other"));
    }
}
