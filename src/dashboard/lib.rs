//! The web dashboard, a client of the API. Servers host it at `/ui`, and `nodectl dashboard` on loopback.
//!
//! ```text
//!   browser ─► Dashboard::handle ─┬─ GET page ───► pages ◄── feed ◄──┐
//!              (Host, Origin,     ├─ GET ?live ──► live ──► pages    ├── the API, with the
//!               session)          └─ /ui/do/… ───► actions ──────────┘   viewer's credentials
//! ```
//!
//! A page is a list of HTML parts. The live stream renders it again after each change and sends the
//! parts that differ, which `assets/patch.js` merges into the document.

mod actions;
mod builds;
mod chart;
mod client;
mod feed;
mod http;
mod identity;
mod layout;
mod live;
mod log_search;
mod logs;
mod loopback;
mod pages;
mod remarks;
mod scope;
mod shell;
pub mod sign_in;
mod states;
mod takeover;
mod widgets;
mod wording;

pub use actions::names as action_names;
pub use loopback::{CODE_LIFETIME, LoopbackSessions};
pub use takeover::Takeover;

use self::http::Fields;
use ::http::request::Parts;
use ::http::{Method, Response, StatusCode};
use builds::Builds;
use client::Client;
use feed::{Denial, Feeds};
use futures_util::future::BoxFuture;
use nodectl_proto::raw::RawClient;
use nodectl_proto::v1;
use sign_in::{LoginForm, Session};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

pub const PREFIX: &str = "/ui";
pub const SESSION_LIFETIME: Duration = Duration::from_hours(12);

/// The user of a session.
pub struct Viewer {
    /// Identifies the credentials. Viewers of the same name share what was read with them in a tenant.
    pub name: String,
    pub client: RawClient,
}

/// Logins and sessions, which differ between a server and `nodectl dashboard`.
#[tonic::async_trait]
pub trait Sessions: Send + Sync {
    /// The port, if the dashboard is served over plain HTTP on loopback.
    fn loopback_port(&self) -> Option<u16>;
    /// Opens a session. `cookie` is the browser's current one, if any. The error is for the user.
    async fn log_in(
        &self,
        request: &Parts,
        form: LoginForm<'_>,
        cookie: &str,
        host: &str,
    ) -> Result<Session, String>;
    fn viewer(&self, request: &Parts, cookie: &str, host: &str) -> Option<Viewer>;
    /// Whether the session has ended, so that a copy of its cookie no longer works.
    async fn log_out(&self, cookie: &str, host: &str) -> bool;

    /// The URL that starts a sign-in at the identity provider, if there is one.
    fn provider_url(&self) -> Option<String> {
        None
    }

    /// The key with which a user who has just accepted an invitation logs in again.
    fn sign_in_key(&self, _cookie: &str, _host: &str) -> Option<String> {
        None
    }
}

/// A Git repository to deploy from. Empty fields take their defaults.
pub struct Repository {
    pub tenant: String,
    pub url: String,
    pub reference: String,
    pub directory: String,
    pub app: String,
    pub port: Option<u32>,
    /// As in `nodectl plan`, a build that gets secrets or can reach the app's data does not run.
    pub is_plan: bool,
}

/// Clones and builds a repository, and returns the request that deploys the result.
pub type Builder =
    Arc<dyn Fn(Repository) -> BoxFuture<'static, Result<v1::DeployRequest, String>> + Send + Sync>;

#[derive(Clone)]
pub struct Dashboard {
    sessions: Arc<dyn Sessions>,
    /// Clones on the user's machine, with their Git credentials. Absent on servers.
    builder: Option<Builder>,
    feeds: Feeds,
    builds: Builds,
    stopping: CancellationToken,
}

impl Dashboard {
    pub fn new(sessions: Arc<dyn Sessions>, builder: Option<Builder>, stopping: CancellationToken) -> Self {
        Self { sessions, builder, feeds: Feeds::new(stopping.clone()), builds: Builds::default(), stopping }
    }

    pub fn handle(&self, request: Parts, body: Body) -> BoxFuture<'static, Response<Body>> {
        let dashboard = self.clone();
        Box::pin(async move { http::harden(dashboard.route(request, body).await) })
    }

    async fn route(self, request: Parts, body: Body) -> Response<Body> {
        let port = self.sessions.loopback_port();
        if let Err((status, message)) = http::check(&request, port) {
            return http::error(status, message);
        }
        let Some(path) = request.uri.path().strip_prefix(PREFIX) else { return http::redirect(PREFIX) };
        let Some((tenant, path)) = scope::split(path.trim_matches('/')) else {
            return http::html(StatusCode::NOT_FOUND, layout::denied("The URL has an invalid tenant name."));
        };
        if let Some(name) = path.strip_prefix("assets/") {
            return http::asset(name, &request);
        }

        let mut fields = Fields::parse(request.uri.query().unwrap_or_default().as_bytes());
        let is_post = request.method == Method::POST;
        if Self::is_sign_in_path(path) {
            return self.serve_sign_in(path, &request, body).await;
        }
        let Some(viewer) = self.viewer(&request) else {
            return self.login_page(&request, StatusCode::UNAUTHORIZED, "");
        };

        // Changes use this request's client, not the feed's, so that the audit log has its address.
        let connection = viewer.client.with_tenant(tenant);
        let feed = self.feeds.of(viewer.name, tenant, &Client::new(connection.clone()));
        match feed.loaded().await.denial {
            Some(Denial::Credentials) => {
                return self.login_page(
                    &request,
                    StatusCode::UNAUTHORIZED,
                    "Your credentials were revoked or have expired.",
                );
            }
            Some(Denial::Tenant(reason)) if path.starts_with("do/") => {
                return http::error(StatusCode::FORBIDDEN, &reason);
            }
            Some(Denial::Tenant(reason)) => {
                return http::html(StatusCode::FORBIDDEN, layout::denied(&reason));
            }
            None => {}
        }

        if is_post && let Err((status, message)) = fields.read_form(body, http::FORM_BYTES_MAX).await {
            return http::error(status, message);
        }

        let client = Client::new(connection.with_request_id_of(&request.headers));
        let context = pages::Context::new(feed, client, path.to_owned(), fields, &self);
        match context.path.strip_prefix("do/") {
            Some(action) if is_post => actions::perform(action.to_owned(), context.clone()).await,
            Some(action) => actions::open_dialog(action, &context).await,
            None if is_post => http::error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET"),
            None if context.path == "shell" => shell::respond(self, request, context),
            None if !context.field("live").is_empty() => live::respond(self, request, context),
            None => {
                let (page, tenants) = tokio::join!(pages::render(&context), context.tenant_names());
                let response = http::html(page.status, layout::document(&context, &page, &tenants));
                if context.field("tab") == "shell" { http::with_inline_styles(response) } else { response }
            }
        }
    }

    fn viewer(&self, request: &Parts) -> Option<Viewer> {
        self.sessions.viewer(
            request,
            http::cookie(request, self.sessions.loopback_port()),
            http::host(request),
        )
    }
}
