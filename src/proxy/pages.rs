//! The answers that the proxy gives itself: short, plain, and without a word of its inside.

use super::body::{Active, Reply};
use crate::model::routes::options::Maintenance;
use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Response, StatusCode};
use std::time::Duration;

/// The reason for a response of the proxy's own, as far as the client may know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// Why the request means nothing; the connection closes.
    Malformed(&'static str),
    MethodRefused,
    ExpectationRefused,
    NoRule {
        host: String,
    },
    /// A name of another app than the one whose address was connected to.
    Misdirected {
        host: String,
    },
    NothingReady,
    /// Too many requests wait for this app already.
    Crowded,
    Unreachable,
    TimedOut,
    Redirect {
        status: StatusCode,
        location: String,
    },
    Unauthorized,
    /// The client's address is not on the route's allow-list.
    Forbidden,
    BodyTooLarge,
    /// With the time until the client may try again.
    RateLimited(Duration),
    Maintenance(Maintenance),
}

impl Problem {
    pub fn status(&self) -> StatusCode {
        match self {
            Problem::Malformed(_) => StatusCode::BAD_REQUEST,
            Problem::MethodRefused => StatusCode::METHOD_NOT_ALLOWED,
            Problem::ExpectationRefused => StatusCode::EXPECTATION_FAILED,
            Problem::NoRule { .. } => StatusCode::NOT_FOUND,
            Problem::Misdirected { .. } => StatusCode::MISDIRECTED_REQUEST,
            Problem::NothingReady | Problem::Crowded | Problem::Maintenance(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Problem::Unreachable => StatusCode::BAD_GATEWAY,
            Problem::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            Problem::Redirect { status, .. } => *status,
            Problem::Unauthorized => StatusCode::UNAUTHORIZED,
            Problem::Forbidden => StatusCode::FORBIDDEN,
            Problem::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Problem::RateLimited(_) => StatusCode::TOO_MANY_REQUESTS,
        }
    }

    /// Returns the cause that is logged for a 502, 503 or 504.
    pub fn cause(&self) -> Option<&'static str> {
        match self {
            Problem::NothingReady => Some("no instance is ready"),
            Problem::Crowded => Some("too many requests are waiting for the app"),
            Problem::Unreachable => Some("no valid response from the app"),
            Problem::TimedOut => Some("timeout"),
            Problem::Maintenance(_) => Some("the route is under maintenance"),
            _ => None,
        }
    }

    fn text(&self) -> String {
        match self {
            Problem::Malformed(why) => format!("Invalid request: {}.", escape(why)),
            Problem::MethodRefused => "This request method is not supported.".into(),
            Problem::ExpectationRefused => "The Expect header is not supported.".into(),
            Problem::NoRule { host } if host.is_empty() => "The request has no host name.".into(),
            Problem::NoRule { host } => {
                format!("No app serves this path on the host <b>{}</b>.", escape(host))
            }
            Problem::Misdirected { host } => {
                format!("The host <b>{}</b> is not served at this address.", escape(host))
            }
            Problem::NothingReady => "The app has no ready instances. Try again in a moment.".into(),
            Problem::Crowded => "Too many requests are waiting for the app. Try again in a moment.".into(),
            Problem::Unreachable => "The app refused or closed the connection.".into(),
            Problem::TimedOut => "The app did not respond in time.".into(),
            Problem::Redirect { location, .. } => format!("This page is at {}.", escape(location)),
            Problem::Unauthorized => "A user name and password are required.".into(),
            Problem::Forbidden => "Your address is not allowed to access this page.".into(),
            Problem::BodyTooLarge => "The request body is too large.".into(),
            Problem::RateLimited(_) => "Too many requests. Try again later.".into(),
            Problem::Maintenance(Maintenance::Message(text) | Maintenance::Html(text)) => escape(text),
        }
    }

    /// The page as a response.
    pub fn response(&self, mut active: Active) -> Response<Reply> {
        let status = self.status();
        let reason = status.canonical_reason().unwrap_or_default();
        let page = match self {
            Problem::Maintenance(Maintenance::Html(html)) => html.clone(),
            _ => format!(
                "<!doctype html><title>{code} {reason}</title><h1>{code} {reason}</h1><p>{}</p>\n",
                self.text(),
                code = status.as_u16()
            ),
        };
        active.record(|outcome| {
            (outcome.status, outcome.bytes) = (Some(status.as_u16()), page.len() as u64);
            outcome.cause = outcome.cause.take().or_else(|| self.cause().map(str::to_owned));
        });
        let mut response = Response::new(Reply::Page { page: Some(Bytes::from(page)), _active: active });
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.extend(match self {
            Problem::NothingReady | Problem::Crowded => Some((RETRY_AFTER, HeaderValue::from(1))),
            Problem::Maintenance(_) => Some((RETRY_AFTER, HeaderValue::from(60))),
            Problem::RateLimited(wait) => Some((RETRY_AFTER, HeaderValue::from(wait.as_secs() + 1))),
            Problem::Redirect { location, .. } => location.parse().ok().map(|location| (LOCATION, location)),
            Problem::Unauthorized => Some((
                WWW_AUTHENTICATE,
                HeaderValue::from_static("Basic realm=\"Restricted\", charset=\"UTF-8\""),
            )),
            _ => None,
        });
        if matches!(
            self,
            Problem::Malformed(_) | Problem::MethodRefused | Problem::Crowded | Problem::BodyTooLarge
        ) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Returns the response of the health endpoint, or to an ACME challenge.
pub fn plain_text(status: StatusCode, text: Bytes, active: Active) -> Response<Reply> {
    let mut response = Response::new(Reply::Page { page: Some(text), _active: active });
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '&' => escaped.push_str("&amp;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            c => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_on_the_page_is_text_not_markup() {
        let text = Problem::NoRule { host: "<script>&\"'".into() }.text();
        assert!(text.contains("&lt;script&gt;&amp;&quot;&#39;"), "{text}");
    }
}
