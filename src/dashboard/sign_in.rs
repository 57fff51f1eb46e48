//! Logging in and out, invitations, and the pages that a server shows around an identity provider's.

use super::http::{self, Fields};
use super::layout::{brand, shell};
use super::{Dashboard, widgets};
use ::http::request::Parts;
use ::http::{HeaderValue, Method, Response, StatusCode, header};
use maud::{Html, html};
use serde_json::json;
use std::time::Duration;
use tonic::body::Body;

/// The session cookie on the dashboard's own host.
pub const HOST_COOKIE: &str = "__Host-nodectl";
/// Shows a new user's sign-in key.
pub const WELCOME_PATH: &str = "/ui/welcome";

/// The extension of a request that a proxy relayed from the dashboard's own host.
#[derive(Clone, Copy, Debug)]
pub struct OwnHost;

pub struct LoginForm<'a> {
    /// A login code, a token, an invitation or a sign-in key.
    pub secret: &'a str,
    /// The name of a user who accepts an invitation.
    pub name: &'a str,
}

/// A session that was just opened.
pub struct Session {
    pub cookie: String,
    pub lifetime: Duration,
    /// The page to open next.
    pub location: String,
}

impl Dashboard {
    /// Whether [`Self::serve_sign_in`] handles this path below `/ui/`.
    pub(super) fn is_sign_in_path(path: &str) -> bool {
        matches!(path, "login" | "logout" | "invite" | "invite.js" | "welcome" | "sign-in/out")
    }

    pub(super) async fn serve_sign_in(&self, path: &str, request: &Parts, body: Body) -> Response<Body> {
        let port = self.sessions.loopback_port();
        let (cookie, host) = (http::cookie(request, port), http::host(request));

        match (path, request.method == Method::POST) {
            ("login", true) => self.log_in(request, body).await,
            ("logout", true) => {
                let has_ended = self.sessions.log_out(cookie, host).await;
                let location = if has_ended { "/ui/login" } else { "/ui/login?unrecorded" };
                http::with_cookie(
                    http::json(&json!({"location": location})),
                    request,
                    port,
                    "",
                    Duration::ZERO,
                )
            }
            (_, true) => http::error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET"),
            ("invite", _) if port.is_some() => http::html(StatusCode::OK, misplaced_invitation()),
            ("invite", _) => {
                let viewer = self.viewer(request).map(|viewer| viewer.name).unwrap_or_default();
                http::html(StatusCode::OK, invitation(viewer.rsplit_once('#').unwrap_or_default().0))
            }
            ("invite.js", _) => {
                let script = Body::new(include_str!("assets/invite.js").to_owned());
                http::response(StatusCode::OK, "text/javascript; charset=utf-8", script)
            }
            ("welcome", _) => match self.sessions.sign_in_key(cookie, host) {
                Some(key) => http::html(StatusCode::OK, welcome(&key)),
                None => http::redirect(super::PREFIX),
            },
            ("logout" | "sign-in/out", _) => http::html(StatusCode::OK, sign_out()),
            _ if request.uri.query() == Some("unrecorded") => {
                let notice = "This browser is logged out, but the cluster could not record that. A copy of its \
                              cookie stays valid until it expires, or until the login or token is removed.";
                self.login_page(request, StatusCode::OK, notice)
            }
            _ => self.login_page(request, StatusCode::OK, ""),
        }
    }

    pub(super) fn login_page(&self, request: &Parts, status: StatusCode, notice: &str) -> Response<Body> {
        let here = request.uri.path_and_query().map_or("", |target| target.as_str());
        let next: String = form_urlencoded::byte_serialize(here.as_bytes()).collect();
        let provider = self.sessions.provider_url().map(|url| format!("{url}?next={next}"));

        http::html(status, login(self.sessions.loopback_port().is_some(), provider, notice))
    }

    async fn log_in(&self, request: &Parts, body: Body) -> Response<Body> {
        let mut fields = Fields::default();
        if let Err((status, message)) = fields.read_form(body, http::LOGIN_BYTES_MAX).await {
            return http::error(status, message);
        }

        let port = self.sessions.loopback_port();
        let form = LoginForm { secret: fields.get("code").trim(), name: fields.get("name").trim() };
        match self.sessions.log_in(request, form, http::cookie(request, port), http::host(request)).await {
            Ok(Session { cookie, lifetime, location }) => http::with_cookie(
                http::json(&json!({"location": location})),
                request,
                port,
                &cookie,
                lifetime,
            ),
            Err(message) => http::error(StatusCode::UNAUTHORIZED, &message),
        }
    }
}

/// The session cookie of a request to a server, and the host that it must belong to.
pub fn session_of(request: &Parts) -> (&str, &str) {
    (http::cookie(request, None), http::host(request))
}

/// Names the certificate request of a `nodectl login` in its link.
pub fn key_fingerprint(request_der: &[u8]) -> String {
    hex::encode(&blake3::hash(request_der).as_bytes()[..16])
}

/// The page for a sign-in that did not succeed.
pub fn failure(status: StatusCode, reason: &str) -> Response<Body> {
    refusal(status, reason, None)
}

/// As [`failure`], with a link that repeats the sign-in with another account.
pub fn refusal(status: StatusCode, reason: &str, other_account: Option<&str>) -> Response<Body> {
    let content = html! {
        p role="alert" { (widgets::prose(&sentence(reason))) }
        @if let Some(url) = other_account {
            p { a href=(url) { "Use another account" } }
        }
        p { a href="/ui/login" { "Go to the login page" } }
    };
    http::harden(http::html(status, page("Could not sign you in", content)))
}

/// The page with the code for `nodectl login` on a machine without a browser.
pub fn terminal_code(user: &str, code: &str) -> Response<Body> {
    let content = html! {
        p { "Paste this code into the " code { "nodectl login" } " that you started. It logs in as " b { (user) } "." }
        (copyable(code))
        p class="error" { "If someone sent you here or asks for the code, close this page: it would let them act as you." }
    };
    http::harden(http::html(StatusCode::OK, page("Finish in your terminal", content)))
}

pub fn redirect(location: &str) -> Response<Body> {
    let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) else {
        return failure(StatusCode::BAD_REQUEST, "the next address is not a valid URL");
    };

    let mut response = http::response(StatusCode::SEE_OTHER, "text/plain", Body::empty());
    response.headers_mut().insert(header::LOCATION, location);
    http::harden(response)
}

pub fn json_reply(status: StatusCode, value: &serde_json::Value) -> Response<Body> {
    http::harden(http::response(status, "application/json", Body::new(value.to_string())))
}

pub(super) fn copyable(secret: &str) -> Html {
    html! { p class="command" { code { (secret) } button type="button" class="quiet" data-copy { "Copy" } } }
}

fn sentence(message: &str) -> String {
    let mut characters = message.trim_end_matches('.').chars();
    let first: String = characters.next().into_iter().flat_map(char::to_uppercase).collect();
    format!("{first}{}.", characters.as_str())
}

fn page(title: &str, content: Html) -> Html {
    shell(title, html! { main class="login" { (brand()) h1 { (title) } (content) } })
}

fn login(is_loopback: bool, provider: Option<String>, notice: &str) -> Html {
    let has_provider = provider.is_some();
    let content = html! {
        @if let Some(url) = provider {
            div class="fields" { a class="button primary" href=(url) { "Sign in with single sign-on" } }
        }
        form id="login" method="post" action="/ui/login" {
            p class="error" role="alert" { (notice) }
            @if is_loopback {
                p { "Open the link that " code { "nodectl dashboard" } " prints. It works once, for 60 seconds." }
                p { "For a new link, press Enter in that terminal, or run the command again." }
            } @else {
                label {
                    "Sign-in key or operator token"
                    input type="password" name="code" required autofocus[!has_provider] autocomplete="current-password";
                }
                button class=[(!has_provider).then_some("primary")] { "Log in" }
                p class="dim" {
                    "You got a sign-in key when you " a href="/ui/invite" { "accepted your invitation" }
                    ". In a terminal, " code { "nodectl dashboard" } " logs you in, and "
                    code { "nodectl user token add --kind operator --role ROLE" } " makes a token."
                }
            }
        }
    };

    page("Log in", content)
}

/// Only the button uses the invitation up, so a link preview or a mail scanner cannot.
fn invitation(current_name: &str) -> Html {
    let content = html! {
        form id="invitation" class="fields" method="post" action="/ui/login" {
            p class="error" role="alert" {}
            label { "Invitation" input type="password" name="code" required autocomplete="off"; }
            label { "Your name" input name="name" value=(current_name) required maxlength="64" autofocus autocomplete="name"; }
            p class="dim" {
                @if current_name.is_empty() {
                    "Your team sees this name beside your changes and in the audit log."
                } @else {
                    "Keep this name to add the invitation to your current login."
                }
            }
            button class="primary" { "Accept the invitation" }
        }
        script type="module" src="/ui/invite.js" {}
    };

    page("You are invited", content)
}

/// `nodectl dashboard` acts with its own login, so it cannot make another.
fn misplaced_invitation() -> Html {
    let content = html! {
        p role="alert" { "This dashboard runs on your own computer, for your own login, and accepts no invitations." }
        p { "The invitation has not been used up. Open its whole link, which leads to the cluster itself." }
    };

    page("Open the invitation's link", content)
}

fn welcome(key: &str) -> Html {
    let content = html! {
        p {
            "This browser stays logged in for up to 30 days, while your role lasts. After that, after logging out, or on another device, "
            "log in with your sign-in key:"
        }
        (copyable(key))
        p { "Save it in your password manager now. It acts as you, and this page shows it only for a short time." }
        div class="fields" { a class="button primary" href="/ui" { "Open the dashboard" } }
    };

    page("Welcome", content)
}

fn sign_out() -> Html {
    let content = html! {
        form class="fields" method="post" action="/ui/logout" {
            p { "This ends your session in the dashboard, and in the apps that you signed in to with it." }
            p class="error" role="alert" {}
            button class="primary" { "Sign out" }
        }
    };

    page("Sign out", content)
}
