//! The binary encoding of OTLP: the fields that nodectl uses, with the names and numbers of opentelemetry-proto.

use super::json::{TEXT_BYTES_MAX, groups, otlp_attributes};
use super::{Record, pieces};
use prost::Message;

pub fn encode(node: &str, records: &[Record]) -> Vec<u8> {
    let string = |text: String| Some(AnyValue { string_value: Some(text) });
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

/// The number of rejected records in a successful response, and the reason.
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
