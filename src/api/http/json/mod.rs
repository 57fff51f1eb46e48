//! JSON over HTTP: `/api/v1/SERVICE/METHOD` for every public RPC, translated with the proto descriptors.

mod openapi;
mod request;
mod response;

use super::web::Principal;
use super::{header_text, mount};
use crate::auth::{Call, table};
use crate::listen::Origin;
use crate::schema::POOL;
use crate::{Api, PUBLIC_SERVICES};
use http::request::Parts;
use http::{Method, Response, StatusCode, header};
use nodectl_pki::mesh::Caller;
use nodectl_proto::raw::{PLAN_KEY, STALE_KEY, TENANT_KEY};
use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor, ServiceDescriptor};
use response::{Error, Framing};
use std::sync::LazyLock;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};

pub(super) const PREFIX: &str = "/api";
const BASE: &str = "/api/v1/";

/// `routes`, plus `/api/…`.
pub(super) fn with_json(routes: Routes, api: Api) -> Routes {
    mount(routes, PREFIX, move |request, body| {
        let api = api.clone();
        async move { api.handle_json(request, body).await.unwrap_or_else(Error::into_response) }
    })
}

impl Api {
    async fn handle_json(&self, request: Parts, body: Body) -> Result<Response<Body>, Error> {
        let path = request.uri.path().strip_prefix(BASE).unwrap_or_default();
        if path == "openapi.json" && request.method == Method::GET {
            static DOCUMENT: LazyLock<String> = LazyLock::new(|| openapi::document().to_string());
            return Ok(response::json(StatusCode::OK, DOCUMENT.clone()));
        }

        let found = find_method(path);
        let name = found.as_ref().map_or_else(
            |_| "Http/Json".to_owned(),
            |method| format!("{}/{}", method.parent_service().name(), method.name()),
        );

        let principal = self.principal(&request).await.inspect_err(|refusal| {
            let call = Call::anonymous(Origin::of(&request.extensions), &name);
            self.audit.record_refusal(&call, "", refusal.message());
        })?;

        let method = found?;
        let is_read_only = table::is_read_only(method.parent_service().full_name(), method.name());
        let mut messages = match request.method {
            Method::POST if request.uri.query().is_some_and(|query| !query.is_empty()) => {
                return Err(Error::invalid("a POST takes its fields from the JSON body, not from the query"));
            }
            Method::POST => request::from_body(&method, &request::read_body(body).await?)?,
            Method::GET if is_read_only => {
                vec![request::from_query(&method.input(), request.uri.query().unwrap_or_default())?]
            }
            _ => return Err(Error::method_not_allowed(is_read_only)),
        };

        if let Some(id) = request.headers.get("last-event-id") {
            request::resume(&mut messages[0], id.to_str().unwrap_or("?"))?;
        }

        let follows =
            messages[0].get_field_by_name("follow").is_some_and(|value| value.as_bool() == Some(true));
        let framing = Framing::choose(header_text(&request, header::ACCEPT).unwrap_or_default(), follows);

        let is_stale = request.headers.get(STALE_KEY).is_some_and(|value| value == "true");
        let encoded = messages.iter().map(|message| message.encode_to_vec().into()).collect();
        let client = self.client_for(principal, &request).with_tenant(&tenant_of(&request, &messages[0]));
        let client = client
            .with_plan(header_text(&request, header::HeaderName::from_static(PLAN_KEY)).unwrap_or_default());
        let mut replies = client.with_request_id_of(&request.headers).call(&name, encoded, is_stale).await?;
        if method.is_server_streaming() {
            return Ok(response::stream(method.output(), replies, framing));
        }

        let reply = replies.message().await?.ok_or_else(|| Status::internal("the service sent no reply"))?;
        Ok(response::json(StatusCode::OK, response::render(&method.output(), reply)?.json + "\n"))
    }

    async fn principal(&self, request: &Parts) -> Result<Principal, Status> {
        if let Some(authorization) = header_text(request, header::AUTHORIZATION) {
            return self.authorizer().bearer(authorization).await;
        }

        let is_browser =
            request.headers.contains_key(header::ORIGIN) || request.headers.contains_key("sec-fetch-site");
        match request.extensions.get::<Caller>() {
            None | Some(Caller::Stranger) => Err(Status::unauthenticated(
                "a token is required: create one with `nodectl user token add --kind operator --role ROLE`, and send it as \
                 `Authorization: Bearer TOKEN`",
            )),
            // Any page can make a browser present its client certificate.
            Some(_) if is_browser => {
                Err(Status::permission_denied("a request from a browser needs a bearer token"))
            }
            Some(caller) => Ok(Principal::Connection(*caller)),
        }
    }
}

/// The message's tenant, or else the header's.
fn tenant_of(request: &Parts, message: &DynamicMessage) -> String {
    let field = message.get_field_by_name("tenant");
    let in_message = field.as_deref().and_then(|value| value.as_str()).filter(|name| !name.is_empty());
    let in_header = request.headers.get(TENANT_KEY).map(|name| String::from_utf8_lossy(name.as_bytes()));
    in_message.or(in_header.as_deref()).unwrap_or_default().to_owned()
}

fn public_services() -> impl Iterator<Item = ServiceDescriptor> {
    PUBLIC_SERVICES.iter().filter_map(|name| POOL.get_service_by_name(name))
}

/// Resolves `Apps/List`, in any case and with or without the package name.
fn find_method(path: &str) -> Result<MethodDescriptor, Error> {
    let not_found = |message: String| Error::from(Status::new(Code::NotFound, message));
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    let service = service.strip_prefix("nodectl.v1.").unwrap_or(service);
    let Some(service) = public_services().find(|known| known.name().eq_ignore_ascii_case(service)) else {
        let names: Vec<_> = public_services().map(|known| known.name().to_owned()).collect();
        return Err(not_found(format!(
            "unknown service: use {BASE}SERVICE/METHOD with one of {}",
            names.join(", ")
        )));
    };

    let found = service.methods().find(|known| known.name().eq_ignore_ascii_case(method));
    found.ok_or_else(|| {
        let names: Vec<_> = service.methods().map(|known| known.name().to_owned()).collect();
        not_found(format!("unknown method: {} has {}", service.name(), names.join(", ")))
    })
}
