//! Turns replies and statuses into JSON, JSON lines and server-sent events.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::json;
use std::time::Duration;
use tonic::body::Body;
use tonic::{Code, Status, Streaming};

/// Shorter than the idle timeouts of common proxies.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct Error {
    http: StatusCode,
    code: &'static str,
    message: String,
    allow: Option<&'static str>,
}

impl Error {
    pub fn invalid(message: impl Into<String>) -> Self {
        Status::invalid_argument(message).into()
    }

    pub fn too_large() -> Self {
        Status::resource_exhausted("the body is larger than 4 MiB: use gRPC or the CLI for uploads").into()
    }

    pub fn method_not_allowed(is_read_only: bool) -> Self {
        let allow = if is_read_only { "GET, POST" } else { "POST" };
        let error = Self::from(Status::unimplemented(format!("method not allowed: use {allow}")));
        Self { http: StatusCode::METHOD_NOT_ALLOWED, allow: Some(allow), ..error }
    }

    fn body(&self) -> String {
        json!({"error": {"code": self.code, "message": self.message}}).to_string()
    }

    pub fn into_response(self) -> Response<Body> {
        let mut response = json(self.http, self.body() + "\n");
        if let Some(allow) = self.allow {
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allow));
        }
        if self.http == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let (http, code) = match status.code() {
            Code::InvalidArgument => (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT"),
            Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHENTICATED"),
            Code::PermissionDenied => (StatusCode::FORBIDDEN, "PERMISSION_DENIED"),
            Code::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND"),
            Code::AlreadyExists => (StatusCode::CONFLICT, "ALREADY_EXISTS"),
            Code::Aborted => (StatusCode::CONFLICT, "ABORTED"),
            Code::FailedPrecondition => (StatusCode::CONFLICT, "FAILED_PRECONDITION"),
            // tonic reports a message above its limit as out of range.
            Code::ResourceExhausted | Code::OutOfRange => {
                (StatusCode::PAYLOAD_TOO_LARGE, "RESOURCE_EXHAUSTED")
            }
            Code::Unimplemented => (StatusCode::NOT_IMPLEMENTED, "UNIMPLEMENTED"),
            Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
            Code::DeadlineExceeded => (StatusCode::GATEWAY_TIMEOUT, "DEADLINE_EXCEEDED"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL"),
        };

        Self { http, code, message: status.message().to_owned(), allow: None }
    }
}

/// The format of a streamed reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Lines,
    Events,
}

impl Framing {
    pub fn choose(accept: &str, follows: bool) -> Self {
        let wants_events = accept.contains("text/event-stream") || (follows && !accept.contains("json"));
        if wants_events { Self::Events } else { Self::Lines }
    }

    fn message(self, Rendered { json, id }: Rendered) -> String {
        match (self, id) {
            (Self::Lines, _) => json + "\n",
            (Self::Events, Some(id)) => format!("id: {id}\ndata: {json}\n\n"),
            (Self::Events, None) => format!("data: {json}\n\n"),
        }
    }

    fn error(self, status: Status) -> String {
        let body = Error::from(status).body();
        if self == Self::Events { format!("event: error\ndata: {body}\n\n") } else { body + "\n" }
    }
}

pub(super) struct Rendered {
    pub json: String,
    /// The position to resume from, if the reply has one.
    id: Option<String>,
}

pub(super) fn render(output: &MessageDescriptor, encoded: Bytes) -> Result<Rendered, Status> {
    let message = DynamicMessage::decode(output.clone(), encoded)
        .map_err(|error| Status::internal(error.to_string()))?;
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(false);
    let mut json = Vec::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options)
        .map_err(|error| Status::internal(error.to_string()))?;

    let index = message.get_field_by_name("index").and_then(|value| value.as_u64());
    let sub = message.get_field_by_name("sub").and_then(|value| value.as_u32());
    let id = index.zip(sub).map(|(index, sub)| format!("{index}-{sub}"));
    Ok(Rendered { json: String::from_utf8(json).expect("JSON is UTF-8"), id })
}

pub(super) fn json(status: StatusCode, text: String) -> Response<Body> {
    let mut response = with_type("application/json", Body::new(text));
    *response.status_mut() = status;
    response
}

pub(super) fn stream(
    output: MessageDescriptor,
    replies: Streaming<Bytes>,
    framing: Framing,
) -> Response<Body> {
    let texts = stream::unfold(Some((output, replies)), move |state| async move {
        let (output, mut replies) = state?;
        let text = match tokio::time::timeout(KEEPALIVE_INTERVAL, replies.next()).await {
            Ok(reply) => match reply?.and_then(|encoded| render(&output, encoded)) {
                Ok(rendered) => framing.message(rendered),
                Err(status) => return Some((framing.error(status), None)),
            },
            Err(_) if framing == Framing::Events => ": keepalive\n\n".to_owned(),
            Err(_) => String::new(),
        };
        Some((text, Some((output, replies))))
    });

    let frames = texts.filter(|text| std::future::ready(!text.is_empty()));
    let frames = frames.map(|text| Ok::<_, Status>(Frame::data(Bytes::from(text))));
    let content_type = if framing == Framing::Events { "text/event-stream" } else { "application/x-ndjson" };
    with_type(content_type, Body::new(StreamBody::new(frames.fuse())))
}

fn with_type(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
