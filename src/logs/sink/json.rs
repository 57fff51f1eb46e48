//! The JSON bodies of OTLP over HTTP (`ExportLogsServiceRequest`, `ExportTraceServiceRequest`) and of Loki's push API.

use super::{Record, pieces, spans, split_name};
use crate::block::{Channel, Line};
use data_encoding::HEXLOWER;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write;

/// Half of the longest line that Loki takes by default.
pub(super) const TEXT_BYTES_MAX: usize = 128 << 10;

pub fn otlp(node: &str, records: &[Record]) -> Vec<u8> {
    let attribute = |(key, value): (&str, String)| json!({"key": key, "value": {"stringValue": value}});

    let resources = groups(records).into_iter().map(|(first, lines)| {
        let (resource, own) = otlp_attributes(node, first);
        let attributes = json!([attribute(own)]).to_string();
        let entries = entries(&lines, |time, text| {
            format!(
                r#"{{"timeUnixNano":"{time}","observedTimeUnixNano":"{time}","body":{{"stringValue":{text}}},"attributes":{attributes}}}"#
            )
        });
        format!(
            r#"{{"resource":{{"attributes":{}}},"scopeLogs":[{{"scope":{{"name":"nodectl"}},"logRecords":[{entries}]}}]}}"#,
            Value::from_iter(resource.into_iter().map(attribute))
        )
    });

    format!(r#"{{"resourceLogs":[{}]}}"#, resources.collect::<Vec<_>>().join(",")).into_bytes()
}

pub fn spans(node: &str, records: &[Record]) -> Vec<u8> {
    let attributes = |all: Vec<(&str, spans::Attribute)>| {
        Value::from_iter(all.into_iter().map(|(key, value)| match value {
            spans::Attribute::Text(text) => json!({"key": key, "value": {"stringValue": text}}),
            spans::Attribute::Integer(number) => {
                json!({"key": key, "value": {"intValue": number.to_string()}})
            }
        }))
    };

    let encoded = records.iter().filter_map(spans::of_record).map(|span| {
        json!({
            "traceId": HEXLOWER.encode(&span.trace_id),
            "spanId": HEXLOWER.encode(&span.id),
            "parentSpanId": HEXLOWER.encode(&span.parent_id),
            "name": span.name,
            "kind": spans::KIND,
            "startTimeUnixNano": span.start_nanos.to_string(),
            "endTimeUnixNano": span.end_nanos.to_string(),
            "attributes": attributes(span.attributes),
            "status": span.error.map_or_else(|| json!({}), |cause| json!({"code": spans::ERROR, "message": cause})),
        })
    });

    let scope = json!({"scope": {"name": "nodectl"}, "spans": Value::from_iter(encoded)});
    let resource = json!({"attributes": attributes(spans::resource(node))});
    json!({"resourceSpans": [{"resource": resource, "scopeSpans": [scope]}]}).to_string().into_bytes()
}

type Attribute = (&'static str, String);

/// The attributes of a record's resource, and its own.
pub(super) fn otlp_attributes(node: &str, record: &Record) -> (Vec<Attribute>, Attribute) {
    let ((app, tenant), source) = (split_name(&record.app), &record.line.source);
    let mut resource = vec![
        ("service.name", app.to_owned()),
        ("service.namespace", tenant.to_owned()),
        ("host.name", node.to_owned()),
        ("nodectl.process", source.process.clone()),
    ];

    let key = match record.line.channel {
        Channel::Access => "nodectl.log",
        Channel::Stdout | Channel::Stderr => {
            resource.push(("service.instance.id", source.label()));
            resource.push(("service.version", format!("v{}", source.release)));
            "log.iostream"
        }
    };
    (resource, (key, record.line.channel.as_str().to_owned()))
}

pub fn loki(node: &str, records: &[Record]) -> Vec<u8> {
    let streams = groups(records).into_iter().map(|(first, lines)| {
        let ((app, tenant), source) = (split_name(&first.app), &first.line.source);
        let mut labels = json!({
            "app": app, "tenant": tenant, "process": source.process, "node": node,
            "stream": first.line.channel.as_str(),
        });
        if first.line.channel != Channel::Access {
            labels["instance"] = source.label().into();
            labels["release"] = format!("v{}", source.release).into();
        }

        let values = entries(&lines, |time, text| format!(r#"["{time}",{text}]"#));
        format!(r#"{{"stream":{labels},"values":[{values}]}}"#)
    });

    format!(r#"{{"streams":[{}]}}"#, streams.collect::<Vec<_>>().join(",")).into_bytes()
}

/// The lines of each container and channel, with the first record of each group.
pub(super) fn groups(records: &[Record]) -> Vec<(&Record, Vec<&Line>)> {
    let mut groups = BTreeMap::new();
    for record in records {
        let (line, source) = (&record.line, &record.line.source);
        let key = (&record.app, &source.process, source.instance, line.channel);
        groups.entry(key).or_insert_with(|| (record, Vec::new())).1.push(line);
    }
    groups.into_values().collect()
}

/// Formats each time and JSON string with `entry`, and joins them with commas. A tree of values would take many
/// times the memory of the lines.
fn entries(lines: &[&Line], entry: impl Fn(u64, Value) -> String) -> String {
    let mut joined = String::new();
    for line in lines {
        // Rising times keep the pieces of a long line in order, and distinct.
        for (piece, offset) in pieces(&line.text, TEXT_BYTES_MAX).into_iter().zip(0..) {
            let separator = if joined.is_empty() { "" } else { "," };
            let _ =
                write!(joined, "{separator}{}", entry(line.at_nanos.saturating_add(offset), piece.into()));
        }
    }
    joined
}
