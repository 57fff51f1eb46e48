//! Request checks, cookies, form fields, responses and the embedded assets.

use super::sign_in::{HOST_COOKIE, OwnHost};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use maud::Html;
use nodectl_model::sign_in::signed;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::body::Body;

pub(super) const FORM_BYTES_MAX: usize = 4 << 20;
/// Anyone may send a login form.
pub(super) const LOGIN_BYTES_MAX: usize = 4 << 10;
const FORM_TIMEOUT: Duration = Duration::from_secs(60);

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";
const ASSETS: &[(&str, &str, &str)] = &[
    ("style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("main.js", SCRIPT, include_str!("assets/main.js")),
    ("live.js", SCRIPT, include_str!("assets/live.js")),
    ("patch.js", SCRIPT, include_str!("assets/patch.js")),
    ("logs.js", SCRIPT, include_str!("assets/logs.js")),
    ("styles.js", SCRIPT, include_str!("assets/styles.js")),
    ("sort.js", SCRIPT, include_str!("assets/sort.js")),
    ("actions.js", SCRIPT, include_str!("assets/actions.js")),
    ("plan.js", SCRIPT, include_str!("assets/plan.js")),
    ("charts.js", SCRIPT, include_str!("assets/charts.js")),
    ("units.js", SCRIPT, include_str!("assets/units.js")),
    ("uplot/uplot.js", SCRIPT, include_str!("assets/uplot/uplot.js")),
    ("uplot/uplot.css", "text/css; charset=utf-8", include_str!("assets/uplot/uplot.css")),
    ("shell.js", SCRIPT, include_str!("assets/shell.js")),
    ("xterm/xterm.js", SCRIPT, include_str!("assets/xterm/xterm.js")),
    ("xterm/addon-fit.js", SCRIPT, include_str!("assets/xterm/addon-fit.js")),
    ("xterm/xterm.css", "text/css; charset=utf-8", include_str!("assets/xterm/xterm.css")),
];

pub(super) type Refusal = (StatusCode, &'static str);

/// Query parameters and form fields.
#[derive(Clone, Default)]
pub(super) struct Fields(pub BTreeMap<String, String>);

impl Fields {
    pub fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Empty if the field is missing.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub async fn read_form(&mut self, body: Body, limit_bytes: usize) -> Result<(), Refusal> {
        match tokio::time::timeout(FORM_TIMEOUT, Limited::new(body, limit_bytes).collect()).await {
            Ok(Ok(body)) => self.0.extend(Self::parse(&body.to_bytes()).0),
            Ok(Err(_)) => return Err((StatusCode::PAYLOAD_TOO_LARGE, "the form is too large")),
            Err(_) => return Err((StatusCode::REQUEST_TIMEOUT, "the form did not arrive in time")),
        }
        Ok(())
    }
}

/// Refuses DNS rebinding and requests made by other sites.
pub(super) fn check(request: &Parts, loopback_port: Option<u16>) -> Result<(), Refusal> {
    let host = host(request);
    // Any port, because an SSH tunnel may forward another one.
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    if loopback_port.is_some() && !matches!(name, "127.0.0.1" | "localhost") {
        return Err((
            StatusCode::FORBIDDEN,
            "unknown host: use the address that `nodectl dashboard` printed",
        ));
    }

    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    if !is_read && request.method != Method::POST {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET or POST"));
    }

    let scheme = if loopback_port.is_some() { "http" } else { "https" };
    let is_own_origin = match request.headers.get(header::ORIGIN) {
        Some(origin) => origin.as_bytes() == format!("{scheme}://{host}").as_bytes(),
        None => is_read,
    };

    // An app on another port of the same host counts as the same site, so SameSite does not stop it.
    let is_foreign = matches!(text(request, "sec-fetch-site"), "same-site" | "cross-site")
        && text(request, "sec-fetch-mode") != "navigate";
    if is_foreign || !is_own_origin {
        return Err((StatusCode::FORBIDDEN, "the request must come from the dashboard's own origin"));
    }

    Ok(())
}

/// The authority that the browser asked for, with its port.
pub(super) fn host(request: &Parts) -> &str {
    request.uri.authority().map_or_else(|| text(request, "host"), |authority| authority.as_str())
}

fn text<'a>(request: &'a Parts, name: &str) -> &'a str {
    request.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Cookies ignore ports, so each loopback dashboard needs its own name. On the API port the cookie needs a path,
/// to stay away from an app of the same host name, and `__Host-` allows none.
fn cookie_name(request: &Parts, loopback_port: Option<u16>) -> String {
    match loopback_port {
        Some(port) => format!("nodectl-{port}"),
        None if request.extensions.get::<OwnHost>().is_some() => HOST_COOKIE.to_owned(),
        None => "__Secure-nodectl".to_owned(),
    }
}

pub(super) fn cookie(request: &Parts, loopback_port: Option<u16>) -> &str {
    signed::cookie(&request.headers, &cookie_name(request, loopback_port)).unwrap_or_default()
}

/// Sets the session cookie. A lifetime of zero removes it.
pub(super) fn with_cookie(
    mut response: Response<Body>,
    request: &Parts,
    loopback_port: Option<u16>,
    value: &str,
    lifetime: Duration,
) -> Response<Body> {
    let (name, age) = (cookie_name(request, loopback_port), lifetime.as_secs());
    let cookie = if name == HOST_COOKIE {
        signed::host_cookie(&name, value, age)
    } else {
        let secure = if loopback_port.is_some() { "" } else { "; Secure" };
        format!("{name}={value}; Path=/ui; Max-Age={age}; HttpOnly; SameSite=Strict{secure}")
    };

    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

/// Adds the security headers, which every response carries.
pub(super) fn harden(mut response: Response<Body>) -> Response<Body> {
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response
            .headers_mut()
            .entry(HeaderName::from_static(name))
            .or_insert(HeaderValue::from_static(value));
    }

    response
}

/// For the page with the terminal, which writes its colours and cell sizes into style elements.
pub(super) fn with_inline_styles(mut response: Response<Body>) -> Response<Body> {
    let policy = POLICY.replace("style-src 'self'", "style-src 'self' 'unsafe-inline'");
    let policy = HeaderValue::try_from(policy).expect("the policy is ASCII");
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    response
}

pub(super) fn response(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(super) fn html(status: StatusCode, markup: Html) -> Response<Body> {
    response(status, "text/html; charset=utf-8", Body::new(markup.into_string()))
}

pub(super) fn json(value: &serde_json::Value) -> Response<Body> {
    response(StatusCode::OK, "application/json", Body::new(value.to_string()))
}

pub(super) fn error(status: StatusCode, message: &str) -> Response<Body> {
    response(status, "application/json", Body::new(serde_json::json!({"error": message}).to_string()))
}

pub(super) fn redirect(location: &'static str) -> Response<Body> {
    let mut response = response(StatusCode::SEE_OTHER, "text/plain", Body::empty());
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(location));
    response
}

pub(super) fn asset(name: &str, request: &Parts) -> Response<Body> {
    let Some(&(_, content_type, content)) = ASSETS.iter().find(|(known, ..)| *known == name) else {
        return error(StatusCode::NOT_FOUND, "no such asset");
    };

    let tag = format!("\"{:.16}\"", blake3::hash(content.as_bytes()).to_hex().as_str());
    let mut response = if text(request, "if-none-match") == tag {
        response(StatusCode::NOT_MODIFIED, content_type, Body::empty())
    } else {
        response(StatusCode::OK, content_type, Body::new(content.to_owned()))
    };
    response.headers_mut().insert(header::ETAG, HeaderValue::try_from(tag).expect("hex is a valid header"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));

    response
}
