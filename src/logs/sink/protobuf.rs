//! The binary encoding of OTLP: the fields that nodectl uses, with the names and numbers of opentelemetry-proto.

use super::json::{TEXT_BYTES_MAX, groups, otlp_attributes};
use super::spans::{self, Attribute};
use super::{Record, pieces};
use prost::Message;

pub fn encode(node: &str, records: &[Record]) -> Vec<u8> {
    let string = |text: String| Some(AnyValue { string_value: Some(text), int_value: None });
    let attribute = |(key, value): (&str, String)| KeyValue { key: key.to_owned(), value: string(value) };

    let mut resource_logs = Vec::new();
    for (first, lines) in groups(records) {
        let (resource, own) = otlp_attributes(node, first);
        let mut log_records = Vec::new();
        for line in lines {
            for (piece, offset) in pieces(&line.text, TEXT_BYTES_MAX).into_iter().zip(0..) {
                let time = line.at_nanos.saturating_add(offset);
                log_records.push(LogRecord {
                    time_unix_nano: time,
                    body: string(piece),
                    attributes: vec![attribute(own.clone())],
                    observed_time_unix_nano: time,
                });
            }
        }

        let scope = Some(InstrumentationScope { name: "nodectl".into() });
        resource_logs.push(ResourceLogs {
            resource: Some(Resource { attributes: resource.into_iter().map(attribute).collect() }),
            scope_logs: vec![ScopeLogs { scope, log_records }],
        });
    }

    // A body of no bytes would also pass at a receiver that cannot read protobuf.
    if resource_logs.is_empty() {
        resource_logs.push(ResourceLogs::default());
    }
    ExportLogsServiceRequest { resource_logs }.encode_to_vec()
}

pub fn encode_spans(node: &str, records: &[Record]) -> Vec<u8> {
    let attributes = |all: Vec<(&str, Attribute)>| -> Vec<KeyValue> {
        let value = |attribute: Attribute| match attribute {
            Attribute::Text(text) => AnyValue { string_value: Some(text), int_value: None },
            Attribute::Integer(number) => AnyValue { string_value: None, int_value: Some(number) },
        };
        all.into_iter().map(|(key, own)| KeyValue { key: key.to_owned(), value: Some(value(own)) }).collect()
    };

    let encoded = records.iter().filter_map(spans::of_record).map(|span| Span {
        trace_id: span.trace_id,
        span_id: span.id,
        parent_span_id: span.parent_id,
        name: span.name,
        kind: spans::KIND,
        start_time_unix_nano: span.start_nanos,
        end_time_unix_nano: span.end_nanos,
        attributes: attributes(span.attributes),
        status: span.error.map(|message| SpanStatus { message, code: spans::ERROR }),
    });

    let scope = Some(InstrumentationScope { name: "nodectl".into() });
    let resource_spans = vec![ResourceSpans {
        resource: Some(Resource { attributes: attributes(spans::resource(node)) }),
        scope_spans: vec![ScopeSpans { scope, spans: encoded.collect() }],
    }];
    ExportTraceServiceRequest { resource_spans }.encode_to_vec()
}

/// The number of rejected records or spans in a successful response, and the reason.
pub fn partial_success(body: &[u8]) -> Option<(u64, String)> {
    let partial = ExportLogsServiceResponse::decode(body).ok()?.partial_success?;
    Some((partial.rejected_log_records.try_into().ok()?, partial.error_message))
}

/// The message of a failed response.
pub fn error_message(body: &[u8]) -> Option<String> {
    Status::decode(body).ok().map(|status| status.message)
}

#[derive(Message)]
struct ExportLogsServiceRequest {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceLogs>,
}

#[derive(Message)]
struct ResourceLogs {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_logs: Vec<ScopeLogs>,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeLogs {
    #[prost(message, optional, tag = "1")]
    scope: Option<InstrumentationScope>,
    #[prost(message, repeated, tag = "2")]
    log_records: Vec<LogRecord>,
}

#[derive(Message)]
struct InstrumentationScope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct LogRecord {
    #[prost(fixed64, tag = "1")]
    time_unix_nano: u64,
    #[prost(message, optional, tag = "5")]
    body: Option<AnyValue>,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<KeyValue>,
    #[prost(fixed64, tag = "11")]
    observed_time_unix_nano: u64,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

#[derive(Message)]
struct AnyValue {
    /// A case of a oneof, so an empty string is encoded too.
    #[prost(string, optional, tag = "1")]
    string_value: Option<String>,
    #[prost(int64, optional, tag = "3")]
    int_value: Option<i64>,
}

#[derive(Message)]
struct ExportTraceServiceRequest {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    scope: Option<InstrumentationScope>,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<SpanStatus>,
}

#[derive(Message)]
struct SpanStatus {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Message)]
struct ExportLogsServiceResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<ExportLogsPartialSuccess>,
}

#[derive(Message)]
struct ExportLogsPartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_log_records: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// `google.rpc.Status`.
#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
}
