//! Per-request settings for the connection to an app, and the parts that only some routes use.

pub(super) mod assets;
pub(super) mod backend;
pub(super) mod balance;
mod crashers;
pub(super) mod departed;
mod endless;
pub(super) mod exchange;
pub mod h2c;
pub(super) mod health;
pub(super) mod http1;
pub mod idle_timeout;
pub(super) mod load;
pub(super) mod own_calls;
pub(super) mod pending;
mod retry;
pub(super) mod socket;
pub(super) mod sticky;
mod suspects;

use http::Version;
use http::request::Parts;
use nodectl_model::routes::grpc::is_grpc;
use nodectl_model::routes::options::{Protocol, RouteOptions};
use std::time::Duration;

/// Settings for sending one request. `None` means the proxy's default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub is_h2c: bool,
    /// Another port than the backend's. Its connections are not pooled, and its failures do not eject the backend.
    pub port: Option<u16>,
    pub timeout: Option<Duration>,
    pub connect_timeout: Option<Duration>,
    /// The response body must not be awaited outside of that timer.
    pub has_idle_timeout: bool,
    pub retries: Option<u8>,
    /// Each HTTP/1 request gets a connection of its own.
    pub forbids_reuse: bool,
    /// The proxy at the start of the hop repeats the request, so the owner must not.
    pub is_sent_once: bool,
}

impl Settings {
    /// `request` must still have the client's HTTP version.
    pub fn new(options: &RouteOptions, request: &Parts) -> Self {
        let is_h2c = match options.protocol {
            Protocol::Auto => request.version == Version::HTTP_2 && is_grpc(&request.headers),
            Protocol::Http1 => false,
            Protocol::H2c => true,
        };
        Self {
            is_h2c,
            timeout: options.timeout_ms.map(Duration::from_millis),
            connect_timeout: options.connect_timeout_ms.map(Duration::from_millis),
            has_idle_timeout: options.idle_timeout_ms.is_some(),
            retries: options.retries,
            forbids_reuse: options.reuse_connections == Some(false) || options.target_port.is_some(),
            port: options.target_port,
            is_sent_once: false,
        }
    }
}
