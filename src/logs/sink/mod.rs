//! Sinks: outside services that receive the logs. This module has their settings, queues and encodings; the
//! node does the networking.

mod endpoint;
mod exporter;
mod json;
mod outbox;
mod protobuf;
mod response;
mod spans;
mod syslog;

pub use endpoint::{Destination, Endpoint};
pub use exporter::{Exporter, Request};
pub use outbox::{Outbox, Status};
pub use response::Response;

use crate::block::Line;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Syslog,
    Otlp,
    Loki,
}

impl Protocol {
    pub const ALL: [Protocol; 3] = [Protocol::Syslog, Protocol::Otlp, Protocol::Loki];

    pub fn as_str(self) -> &'static str {
        match self {
            Protocol::Syslog => "syslog",
            Protocol::Otlp => "otlp",
            Protocol::Loki => "loki",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Syslog,
    OtlpProtobuf,
    OtlpJson,
    LokiJson,
    SpansProtobuf,
    SpansJson,
}

impl Encoding {
    /// The bytes to write to a syslog connection, or the body of a request.
    pub fn encode(self, node: &str, records: &[Record]) -> Vec<u8> {
        match self {
            Encoding::Syslog => syslog::encode(node, records),
            Encoding::OtlpProtobuf => protobuf::encode(node, records),
            Encoding::OtlpJson => json::otlp(node, records),
            Encoding::LokiJson => json::loki(node, records),
            Encoding::SpansProtobuf => protobuf::encode_spans(node, records),
            Encoding::SpansJson => json::spans(node, records),
        }
    }

    fn content_type(self) -> &'static str {
        match self {
            Encoding::OtlpProtobuf | Encoding::SpansProtobuf => "application/x-protobuf",
            _ => "application/json",
        }
    }

    /// The protocol's other encoding.
    fn alternative(self) -> Option<Self> {
        match self {
            Encoding::OtlpProtobuf => Some(Encoding::OtlpJson),
            Encoding::OtlpJson => Some(Encoding::OtlpProtobuf),
            Encoding::SpansProtobuf => Some(Encoding::SpansJson),
            Encoding::SpansJson => Some(Encoding::SpansProtobuf),
            Encoding::Syslog | Encoding::LokiJson => None,
        }
    }
}

/// The settings of a sink that are stored in the clear.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sink {
    pub name: String,
    pub protocol: Protocol,
    /// The scheme, host and port, for display.
    pub destination: String,
    /// `None`: all.
    pub tenant: Option<String>,
    pub app: Option<String>,
    pub ships_access_log: bool,
    pub ca_pem: String,
    /// Earlier lines are not sent.
    pub created_ms: u64,
    /// Unset in sinks that version 0.3 added. Their receivers get JSON, and may acknowledge bytes they cannot read.
    pub prefers_protobuf: bool,
    /// For a sink that is an app: the apps of all such sinks, as `APP` or `APP.TENANT`. Derived, and not stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub collectors: Vec<String>,
    /// See [`Sink::for_spans`].
    #[serde(skip)]
    pub is_for_spans: bool,
}

impl Sink {
    /// The sink that exports the proxy's spans to the same OTLP receiver. It has its own outbox, because many receivers
    /// take only logs or only traces, and neither may hold up the other.
    pub fn for_spans(&self) -> Option<Sink> {
        let exports_spans = self.protocol == Protocol::Otlp && self.ships_access_log;
        exports_spans.then(|| Sink {
            name: Sink::name_for_spans(&self.name),
            is_for_spans: true,
            ..self.clone()
        })
    }

    /// No sink of a user has this name.
    pub fn name_for_spans(name: &str) -> String {
        format!("{name}.spans")
    }

    /// The encoding to try first.
    pub fn encoding(&self) -> Encoding {
        match self.protocol {
            Protocol::Otlp if self.is_for_spans && self.prefers_protobuf => Encoding::SpansProtobuf,
            Protocol::Otlp if self.is_for_spans => Encoding::SpansJson,
            Protocol::Syslog => Encoding::Syslog,
            Protocol::Otlp if self.prefers_protobuf => Encoding::OtlpProtobuf,
            Protocol::Otlp => Encoding::OtlpJson,
            Protocol::Loki => Encoding::LokiJson,
        }
    }

    /// Whether shipping the app's output would loop: a collector that prints what it receives would get it again.
    fn would_loop(&self, name: &str) -> bool {
        self.app.is_none() && self.collectors.iter().any(|collector| collector == name)
    }

    /// `name` is `APP` or `APP.TENANT`.
    pub fn covers(&self, name: &str) -> bool {
        let (app, tenant) = split_name(name);
        self.tenant.as_ref().is_none_or(|own| own == tenant) && self.app.as_ref().is_none_or(|own| own == app)
    }
}

/// A line on its way to a sink.
#[derive(Clone, Debug)]
pub struct Record {
    /// `APP` or `APP.TENANT`.
    pub app: Arc<str>,
    pub line: Line,
}

/// The app and the tenant of `APP` or `APP.TENANT`.
fn split_name(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((name, "default"))
}

/// A line's text as valid UTF-8, in pieces of at most `bytes_max`. An empty line has one piece.
fn pieces(text: &[u8], bytes_max: usize) -> Vec<String> {
    let text = String::from_utf8_lossy(text.strip_suffix(b"\r").unwrap_or(text));
    let (mut pieces, mut rest) = (Vec::new(), text.as_ref());
    loop {
        let (piece, after) = rest.split_at(rest.floor_char_boundary(bytes_max));
        pieces.push(piece.to_owned());
        if after.is_empty() {
            return pieces;
        }
        rest = after;
    }
}
