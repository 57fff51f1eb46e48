//! Serves metrics over gRPC and at `GET /metrics`, which scrapers access with a metrics-only token. `scrape.rs` has
//! the list of targets, and the metrics of instances.

use super::{nodes, scrape};
use crate::http::{header_text, mount, query};
use crate::{Api, Fault};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, header};
use nodectl_model::cluster::members::TokenKind;
use tonic::body::Body;
use tonic::service::Routes;

pub(crate) const PATH: &str = "/metrics";
const TARGETS_PATH: &str = "/metrics/targets";
/// https://prometheus.io/docs/specs/om/open_metrics_spec/
const TYPE: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");

impl Api {
    /// Returns the metrics of `node`; an empty name selects this node.
    pub(crate) async fn metrics_of(&self, node: &str) -> Result<String, Fault> {
        let node = if node.is_empty() { None } else { Some(nodes::find(&self.store.view().state, node)?.id) };
        Ok(self.host.node(node).metrics(nodectl_proto::v1::MachineMetricsRequest {}).await?.text)
    }

    async fn page(&self, request: &Parts) -> Response<Body> {
        let plain = |status: StatusCode, text: String| {
            let mut response = Response::new(Body::new(text));
            *response.status_mut() = status;
            response
        };
        if !matches!(request.method, Method::GET | Method::HEAD) {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET\n".into());
        }
        let Some(call) = self.authenticate(request, TokenKind::Metrics).await else {
            let reason =
                "a metrics token is required: create one with `nodectl user token add --kind metrics`\n";
            let mut refused = plain(StatusCode::UNAUTHORIZED, reason.into());
            refused.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            return refused;
        };
        if let Err(fault) = call.check_rule() {
            self.audit.record_refusal(&call, "", &fault.to_string());
            return plain(StatusCode::FORBIDDEN, format!("{fault}\n"));
        }

        match self.metrics_response(request).await {
            Ok(response) => response,
            Err(Fault::NotFound(reason)) => plain(StatusCode::NOT_FOUND, reason + "\n"),
            Err(fault) => plain(StatusCode::SERVICE_UNAVAILABLE, format!("{fault}\n")),
        }
    }

    async fn metrics_response(&self, request: &Parts) -> Result<Response<Body>, Fault> {
        // The local state, so that monitoring outlasts the quorum.
        let state = self.store.view().state;
        if let Some(instance) = query(request, "instance") {
            return scrape::fetch(&state, &instance, request).await;
        }

        let (content_type, text) = if request.uri.path() == TARGETS_PATH {
            let authority = request.uri.authority().map(http::uri::Authority::as_str);
            let address = authority.or(header_text(request, header::HOST)).unwrap_or_default();
            (HeaderValue::from_static("application/json"), scrape::targets(&state, address).to_string())
        } else {
            (TYPE, self.metrics_of(&query(request, "node").unwrap_or_default()).await?)
        };
        let mut response = Response::new(Body::new(text));
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        Ok(response)
    }
}

/// Adds the metrics endpoint to `routes`.
pub(crate) fn with_page(routes: Routes, api: Api) -> Routes {
    mount(routes, PATH, move |request, _| {
        let api = api.clone();
        async move { api.page(&request).await }
    })
}
