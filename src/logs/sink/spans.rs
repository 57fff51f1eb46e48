//! Derives the proxy's spans from access records. The attributes follow OpenTelemetry's conventions for HTTP servers.

use super::{Record, split_name};
use data_encoding::HEXLOWER;
use serde::Deserialize;

/// `SPAN_KIND_SERVER`.
pub(super) const KIND: i32 = 2;
/// `STATUS_CODE_ERROR`.
pub(super) const ERROR: i32 = 2;

pub(super) struct Span {
    pub trace_id: Vec<u8>,
    pub id: Vec<u8>,
    /// Empty for a root.
    pub parent_id: Vec<u8>,
    pub name: String,
    pub start_nanos: u64,
    pub end_nanos: u64,
    pub attributes: Vec<(&'static str, Attribute)>,
    /// The cause, if the request has failed on the server's side.
    pub error: Option<String>,
}

pub(super) enum Attribute {
    Text(String),
    Integer(i64),
}

/// The fields of an access record that its span has.
#[derive(Deserialize)]
struct Request {
    trace_id: String,
    span_id: String,
    parent_span_id: Option<String>,
    method: String,
    scheme: String,
    host: Option<String>,
    path: String,
    client: Option<String>,
    user_agent: Option<String>,
    request_id: Option<String>,
    release: Option<u64>,
    /// For a gRPC call, the HTTP status that `grpc_status` stands for.
    status: i64,
    grpc_status: Option<i64>,
    duration_ms: f64,
    cause: Option<String>,
}

/// Quotes within a JSON string are escaped, so no client's text can look like the field.
pub(super) fn has_span(access_record: &[u8]) -> bool {
    memchr::memmem::find(access_record, br#""span_id":""#).is_some()
}

pub(super) fn resource(node: &str) -> Vec<(&'static str, Attribute)> {
    vec![
        ("service.name", Attribute::Text("nodectl-proxy".into())),
        ("host.name", Attribute::Text(node.into())),
    ]
}

/// `None` for a record without a span.
pub(super) fn of_record(record: &Record) -> Option<Span> {
    let request: Request = serde_json::from_slice(&record.line.text).ok()?;
    let (app, tenant) = split_name(&record.app);
    let decode = |id: &str| HEXLOWER.decode(id.as_bytes()).ok();

    let texts = [
        ("http.request.method", Some(request.method.clone())),
        ("url.scheme", Some(request.scheme)),
        // A query may hold a credential.
        ("url.path", request.path.split('?').next().map(str::to_owned)),
        ("server.address", request.host),
        ("client.address", request.client),
        ("user_agent.original", request.user_agent),
        ("nodectl.tenant", Some(tenant.to_owned())),
        ("nodectl.app", Some(app.to_owned())),
        ("nodectl.process", Some(record.line.source.process.clone())),
        ("nodectl.release", request.release.map(|release| format!("v{release}"))),
        ("nodectl.request_id", request.request_id),
    ];
    let mut attributes: Vec<_> =
        texts.into_iter().filter_map(|(key, text)| Some((key, Attribute::Text(text?)))).collect();
    attributes.push(("http.response.status_code", Attribute::Integer(request.status)));
    attributes.extend(request.grpc_status.map(|code| ("rpc.grpc.status_code", Attribute::Integer(code))));

    let duration_nanos = (request.duration_ms * 1e6).round() as u64;
    Some(Span {
        trace_id: decode(&request.trace_id)?,
        id: decode(&request.span_id)?,
        parent_id: decode(&request.parent_span_id.unwrap_or_default())?,
        name: format!("{} {app}", request.method),
        start_nanos: record.line.at_nanos.saturating_sub(duration_nanos),
        end_nanos: record.line.at_nanos,
        attributes,
        error: (request.status >= 500).then(|| request.cause.unwrap_or_default()),
    })
}
