//! Sinks: outside services that receive the logs. This module has their settings, queues and encodings; the
//! node does the networking.

mod endpoint;
mod json;
mod outbox;
mod response;
mod syslog;

pub use endpoint::{Destination, Endpoint};
pub use outbox::{Outbox, Status};
pub use response::{Verdict, judge};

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

    /// The bytes to write to a syslog connection, or the JSON body of a request.
    pub fn encode(self, node: &str, records: &[Record]) -> Vec<u8> {
        match self {
            Protocol::Syslog => syslog::encode(node, records),
            Protocol::Otlp => json::otlp(node, records),
            Protocol::Loki => json::loki(node, records),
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
}

impl Sink {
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
