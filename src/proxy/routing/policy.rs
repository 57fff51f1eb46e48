//! Applies a route's options to a request and its response. An option that is not set costs one comparison.

use super::forwarded::Origin;
use super::{Route, basic_auth, rate_limit};
use crate::http::pages::Problem;
use http::header::{ACCEPT, AUTHORIZATION, SET_COOKIE, STRICT_TRANSPORT_SECURITY};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use ipnet::IpNet;
use nodectl_model::routes::matcher::RequestFacts;
use nodectl_model::routes::options::SignIn;
use std::net::IpAddr;

const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

type HeaderEdits = Vec<(HeaderName, Option<HeaderValue>)>;

/// A route's options in the form that requests need.
#[derive(Debug)]
pub(super) struct Parsed {
    /// The same on every node and for every host of the route, and unchanged by unrelated edits.
    id: u64,
    allow: Vec<IpNet>,
    hsts: Option<HeaderValue>,
    request_headers: HeaderEdits,
    response_headers: HeaderEdits,
}

impl Route {
    /// Decides whether a request falls within the route's percentage. A sticky route decides by client address.
    pub fn draws(&self, client: IpAddr, random: impl FnOnce() -> u64) -> bool {
        let Some(percent) = self.options().percent else { return true };
        let number = if self.options().sticky {
            stable_hash(&format!("{} {client}", self.parsed().id))
        } else {
            random()
        };
        number % 100 < u64::from(percent)
    }

    /// Checks a public request. `https_port` is the port to redirect to, if clients can reach one.
    ///
    /// # Errors
    /// The response that the proxy gives instead of forwarding the request.
    pub async fn admit(
        &self,
        request: &RequestFacts<'_>,
        origin: Origin,
        https_port: impl FnOnce() -> Option<u16>,
        check_sign_in: impl FnOnce(&SignIn) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        let options = self.options();
        if !options.allow.is_empty()
            && !self.parsed().allow.iter().any(|network| network.contains(&origin.ip))
        {
            return Err(Problem::Forbidden);
        }

        // Before authentication, so that no browser is asked for a password over plain HTTP.
        if options.redirects_to_https()
            && !origin.is_https
            && !request.host.is_empty()
            && let Some(port) = https_port()
        {
            return Err(Problem::Redirect {
                status: StatusCode::PERMANENT_REDIRECT,
                location: https_url(request, port),
            });
        }

        if let Some(maintenance) = &options.maintenance {
            return Err(Problem::Maintenance(maintenance.clone()));
        }

        // Before authentication too, so that it limits password guesses.
        if let Some(limit) = options.rate_limit {
            rate_limit::take(self.parsed().id, origin.ip, limit).map_err(Problem::RateLimited)?;
        }
        if !options.basic_auth.is_empty() {
            let tenant = &self.service.key.app.tenant;
            Box::pin(basic_auth::check(tenant, &options.basic_auth, request.headers.get(AUTHORIZATION)))
                .await?;
        }
        if let Some(required) = &options.sign_in {
            check_sign_in(required)?;
        }

        match self.matcher.redirect_location(request) {
            Some(location) => {
                let status = options.redirect_status.and_then(|status| StatusCode::from_u16(status).ok());
                Err(Problem::Redirect { status: status.unwrap_or(StatusCode::PERMANENT_REDIRECT), location })
            }
            None => self.check_trailing_slash(request),
        }
    }

    /// Sends a browser from `/wiki` to `/wiki/` if the prefix is stripped, so that relative links stay below it.
    /// Other clients may not follow a redirect. It is temporary, since browsers would keep it after the route changes.
    fn check_trailing_slash(&self, request: &RequestFacts<'_>) -> Result<(), Problem> {
        let options = self.options();
        let prefix = self.matcher.rule.path.trim_end_matches('/');
        // With a condition on the path, the new one might not match this route.
        let applies = options.strip_prefix && options.path_regex.is_none() && options.path_suffix.is_empty();
        if !applies || prefix.is_empty() || request.raw_path != prefix || !is_navigation(request) {
            return Ok(());
        }

        let separator = if request.query.is_empty() { "" } else { "?" };
        Err(Problem::Redirect {
            status: StatusCode::FOUND,
            location: format!("{prefix}/{separator}{}", request.query),
        })
    }

    /// Whether the manifest names request headers to set or remove, which may be forwarded headers.
    pub fn edits_named_headers(&self) -> bool {
        let options = self.options();
        !options.request_headers.is_empty()
            || options.forward_auth.is_some()
            || self.trusted_headers.is_some()
    }

    /// Sets the headers that the route adds to a request. With [`Self::edits_named_headers`], it runs after the
    /// forwarded headers are in place.
    pub fn edit_request(&self, parts: &mut Parts) {
        let (options, prefix) = (self.options(), &self.matcher.rule.path);
        if options.strip_prefix
            && prefix != "/"
            && let Ok(prefix) = HeaderValue::from_bytes(prefix.as_bytes())
        {
            parts.headers.insert(X_FORWARDED_PREFIX, prefix);
        }

        if options.hides_password && parts.headers.get_all(AUTHORIZATION).iter().any(basic_auth::is_basic) {
            parts.headers.remove(AUTHORIZATION);
        }
        if !options.request_headers.is_empty() {
            apply(&self.parsed().request_headers, &mut parts.headers);
        }
    }

    pub fn edit_response(&self, headers: &mut HeaderMap, origin: Origin) {
        let options = self.options();
        if options.hsts.is_none() && options.response_headers.is_empty() {
            return;
        }

        let parsed = self.parsed();
        // RFC 6797 §7.2: never over plain HTTP.
        if let Some(hsts) = parsed.hsts.as_ref().filter(|_| origin.is_https) {
            headers.insert(STRICT_TRANSPORT_SECURITY, hsts.clone());
        }
        apply(&parsed.response_headers, headers);
    }

    /// The manifest reader has validated every value. A network that fails to parse anyway admits nobody.
    fn parsed(&self) -> &Parsed {
        self.parsed.get_or_init(|| {
            let (rule, options) = (&self.matcher.rule, self.options());
            let edit = |(name, value): (&String, &Option<String>)| {
                let value = value.as_ref().map(|text| HeaderValue::from_bytes(text.as_bytes()));
                Some((name.parse().ok()?, value.transpose().ok()?))
            };

            let conditions = (
                &options.path_suffix,
                &options.path_regex,
                &options.methods,
                &options.headers,
                &options.query,
            );
            let identity = serde_json::to_string(&(&rule.to, &rule.path, conditions)).unwrap_or_default();

            Box::new(Parsed {
                id: stable_hash(&identity),
                allow: options.allow.iter().filter_map(|network| network.parse().ok()).collect(),
                hsts: options.hsts.as_ref().and_then(|value| value.parse().ok()),
                request_headers: options.request_headers.iter().filter_map(edit).collect(),
                response_headers: options.response_headers.iter().filter_map(edit).collect(),
            })
        })
    }
}

fn apply(edits: &HeaderEdits, headers: &mut HeaderMap) {
    for (name, value) in edits {
        match value {
            // Replacing would drop the app's session cookies.
            Some(value) if name == SET_COOKIE => _ = headers.append(name, value.clone()),
            Some(value) => _ = headers.insert(name, value.clone()),
            None => _ = headers.remove(name),
        }
    }
}

fn is_navigation(request: &RequestFacts<'_>) -> bool {
    let accepted = request.headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    matches!(request.method, "GET" | "HEAD") && accepted.is_some_and(|types| types.contains("text/html"))
}

fn https_url(request: &RequestFacts<'_>, port: u16) -> String {
    let port = if port == 443 { String::new() } else { format!(":{port}") };
    let path = if request.raw_path.starts_with('/') { request.raw_path } else { "/" };
    let separator = if request.query.is_empty() { "" } else { "?" };
    format!("https://{}{port}{path}{separator}{}", request.host, request.query)
}

fn stable_hash(text: &str) -> u64 {
    let hash = blake3::hash(text.as_bytes());
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}
