//! The usual spelling of the headers in a WebSocket handshake. Header names are case-insensitive, but
//! many small clients and servers compare these byte for byte.
//!
//! hyper writes lower-case names unless a message has the private extension that its parser creates
//! with `preserve_header_case`. That option allocates for every request, so a sample is parsed once
//! instead, and each handshake gets a copy of its extension.

use futures_util::FutureExt;
use http::{Extensions, HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::cell::Cell;
use std::convert::Infallible;
use std::sync::LazyLock;

/// HTTP/1.0, so that hyper adds no extension for the upgrade. A line spells one occurrence of its header.
const SAMPLE: &[u8] = b"GET / HTTP/1.0\r\n\
    Upgrade: x\r\nConnection: x\r\nDate: x\r\nServer: x\r\n\
    Sec-WebSocket-Key: x\r\nSec-WebSocket-Accept: x\r\nSec-WebSocket-Version: x\r\n\
    Sec-WebSocket-Origin: x\r\n\
    Sec-WebSocket-Protocol: x\r\nSec-WebSocket-Protocol: x\r\nSec-WebSocket-Protocol: x\r\n\
    Sec-WebSocket-Extensions: x\r\nSec-WebSocket-Extensions: x\r\nSec-WebSocket-Extensions: x\r\n\r\n";

/// The value of `Connection` in a handshake.
pub fn connection_upgrade() -> HeaderValue {
    HeaderValue::from_static("Upgrade")
}

/// Turns a lower-case name into its usual spelling.
pub fn capitalize(name: &mut [u8]) {
    for word in name.split_mut(|byte| *byte == b'-') {
        if word == b"websocket" {
            word.copy_from_slice(b"WebSocket");
        } else if let Some(first) = word.first_mut() {
            first.make_ascii_uppercase();
        }
    }
}

/// Returns the extensions for a 101 response.
pub fn handshake_extensions() -> Extensions {
    static EXTENSIONS: LazyLock<Extensions> = LazyLock::new(parse_sample);
    EXTENSIONS.clone()
}

fn parse_sample() -> Extensions {
    let extensions = Cell::new(Extensions::new());
    let service = service_fn(|request: Request<Incoming>| {
        extensions.set(request.into_parts().0.extensions);
        std::future::pending::<Result<Response<String>, Infallible>>()
    });

    // The sample is in memory, so the first poll reaches the service.
    let io = TokioIo::new(tokio::io::join(SAMPLE, tokio::io::sink()));
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).header_read_timeout(None);
    let _ = builder.serve_connection(io, service).now_or_never();

    extensions.take()
}
