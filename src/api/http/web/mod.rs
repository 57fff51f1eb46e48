//! Lets HTTP clients call the gRPC services of this process: the JSON API and the dashboard at `/ui`.
//!
//! A request is authenticated as a [`Principal`]. Its calls then pass the same access layer and reach
//! the same services as calls from the network.

mod logins;
mod sessions;
mod sign_in;

pub(crate) use sign_in::CALLBACK_PATH;

pub(super) use crate::auth::authorizer::Principal;

use super::{header_text, is_proxy, mount};
use crate::Api;
use crate::listen::Origin;
use crate::middleware::access::AccessLayer;
use futures_util::FutureExt;
use http::request::Parts;
use http::{HeaderName, Response};
use logins::LoginCookie;
use nodectl_dashboard::Dashboard;
use nodectl_dashboard::sign_in::{OwnHost, session_of};
use nodectl_model::tenant::rights::Rights;
use nodectl_pki::mesh::Caller;
use nodectl_proto::raw::RawClient;
use sign_in::SignIn;
use std::sync::Arc;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Layer, ServiceExt};

/// `routes`, plus the JSON API and the dashboard.
pub(crate) fn with_web(routes: Routes, api: Api) -> Routes {
    let sessions = Arc::new(sessions::TokenSessions::new(api.clone()));
    let ui = Dashboard::new(sessions, None, api.stopping.clone());
    let web = Arc::new(Web { api: api.clone(), ui, sign_in: SignIn::new(api.clone()) });
    let routes = mount(routes, nodectl_dashboard::PREFIX, move |request, body| {
        web.clone().handle(request, body).boxed()
    });
    super::json::with_json(routes, api)
}

/// Everything below `/ui`.
struct Web {
    api: Api,
    ui: Dashboard,
    sign_in: SignIn,
}

impl Web {
    async fn handle(self: Arc<Self>, mut request: Parts, body: Body) -> Response<Body> {
        if request.uri.path().starts_with(crate::public::forge::webhook::PREFIX) {
            return self.api.receive_webhook(&request, body).await;
        }

        // A proxy relays for anyone, so its certificate vouches only for the client's address.
        if is_proxy(&Origin::of(&request.extensions).caller) {
            let source =
                header_text(&request, HeaderName::from_static("x-real-ip")).and_then(|ip| ip.parse().ok());
            request.extensions.insert(Origin { caller: Caller::Stranger, source });
            request.extensions.insert(Caller::Stranger);
            request.extensions.insert(OwnHost);
        }

        let session = self.api.verify_signed::<LoginCookie>(session_of(&request).0);
        if let Some(session) = session {
            self.api.catch_up_with(&session.login).await;
        }

        if SignIn::handles(request.uri.path()) {
            return self.sign_in.handle(&request, body).await;
        }
        let is_logout = request.method == http::Method::POST
            && request.uri.path() == "/ui/logout"
            && request.extensions.get::<OwnHost>().is_some();
        let mut response = self.ui.handle(request, body).await;
        if is_logout && response.status().is_success() {
            sign_in::remember_sign_out(&mut response);
        }
        response
    }
}

impl Api {
    fn rights_of(&self, principal: &Principal) -> Option<Rights> {
        self.authorizer().rights_of(principal)
    }

    fn is_current(&self, principal: &Principal) -> bool {
        self.rights_of(principal).is_some()
    }

    /// A client of this server with the rights of `principal`. Its calls and streams fail once the
    /// credentials are revoked or expire.
    pub(super) fn client_for(&self, principal: Principal, request: &Parts) -> RawClient {
        let routes = request.extensions.get::<Routes>().cloned().unwrap_or_default();
        let source = Origin::of(&request.extensions).source;
        let services = AccessLayer::acting_as(self.authorizer(), principal, source).layer(routes);
        RawClient::new(move |request| {
            let services = services.clone();
            Box::pin(async move {
                let Ok(response) = services.oneshot(request).await;
                Ok(response)
            })
        })
    }
}
