//! An outside service as its administrator wrote it, and the checks that need no cluster.

use super::{Route, Server};
use crate::command::Rejection;
use crate::ids::AppName;
use crate::manifest::outside_routes;
use crate::routes::normal_host;
use http::uri::PathAndQuery;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

const ADDRESSES_MAX: usize = 16;
/// Of each host name. Every one gets a health check, and a place in every routing table.
const RESOLVED_MAX: usize = 8;

/// `OutsideSpec` in `outside.proto` describes the fields. Empty text means that a field is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Declaration {
    pub addresses: Vec<String>,
    pub tls: bool,
    pub tls_name: String,
    pub tls_ca: String,
    pub host_header: String,
    pub health_path: String,
    pub routes: String,
    pub app: String,
    pub app_percent: u32,
}

/// A declared address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// A name in lower case, or an IP address without brackets.
    pub host: String,
    pub port: u16,
}

impl Declaration {
    /// Returns its routes.
    ///
    /// # Errors
    /// Names the first invalid field, or every error in the routes.
    pub fn check(&self) -> Result<Vec<Route>, Rejection> {
        self.parse_addresses()?;
        if let Some(problem) = self.problem() {
            return Err(Rejection::Invalid(problem));
        }

        outside_routes::parse("routes", &self.routes).map_err(|errors| {
            Rejection::Invalid(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
        })
    }

    /// # Errors
    /// One is invalid or repeated, or there are none or too many.
    pub fn parse_addresses(&self) -> Result<Vec<Address>, Rejection> {
        if !(1..=ADDRESSES_MAX).contains(&self.addresses.len()) {
            return Err(Rejection::Invalid(format!("an outside service has 1 to {ADDRESSES_MAX} addresses")));
        }

        let mut addresses = Vec::new();
        for text in &self.addresses {
            let address = Address::parse(text, if self.tls { 443 } else { 80 }).ok_or_else(|| {
                Rejection::Invalid(format!(
                    "invalid address {text:?}: use HOST or HOST:PORT without a scheme or path, such as \
                     192.0.2.7:8080, [2001:db8::7]:8080 or old.example.com"
                ))
            })?;
            if addresses.contains(&address) {
                return Err(Rejection::Invalid(format!("the address {address} is listed twice")));
            }
            addresses.push(address);
        }
        Ok(addresses)
    }

    /// The name that the server's certificate must have; `None` without TLS.
    pub fn tls_name_of<'a>(&'a self, server: &'a Server) -> Option<&'a str> {
        let name = if self.tls_name.is_empty() { &server.source.host } else { &self.tls_name };
        self.tls.then_some(name.as_str())
    }

    fn problem(&self) -> Option<String> {
        let Self { tls_name, host_header, health_path, app_percent, .. } = self;
        let has_tls_settings = !tls_name.is_empty() || !self.tls_ca.is_empty();
        let is_path = health_path.starts_with('/')
            && health_path.parse::<PathAndQuery>().is_ok_and(|path| path.as_str() == health_path.as_str());

        if has_tls_settings && !self.tls {
            Some("a TLS name or CA needs TLS: turn it on, or remove them".into())
        } else if !tls_name.is_empty() && !is_host(tls_name) {
            Some(format!("invalid TLS name {tls_name:?}: use a host name, such as old.example.com"))
        } else if normal_host(host_header).is_none() {
            Some(format!("invalid Host header {host_header:?}: use a host name, such as old.example.com"))
        } else if !health_path.is_empty() && !is_path {
            Some(format!("invalid health path {health_path:?}: use a path, such as /healthz"))
        } else if *app_percent > 100 {
            Some(format!("the app's share must be from 0 to 100 percent; it is {app_percent}"))
        } else if self.app.is_empty() {
            (*app_percent > 0).then(|| format!("a share of {app_percent}% needs an app: name one"))
        } else {
            AppName::new(&self.app).err().map(|error| error.to_string())
        }
    }
}

impl Address {
    fn parse(text: &str, default_port: u16) -> Option<Self> {
        let host = normal_host(text)?.trim_matches(['[', ']']).to_owned();
        let port = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
            Some((_, port)) => port.parse().ok()?,
            None => default_port,
        };
        (port != 0 && is_host(&host)).then_some(Self { host, port })
    }

    /// The servers for the result of a lookup, in an order that does not depend on the name server's.
    pub fn servers(&self, mut found: Vec<IpAddr>) -> Vec<Server> {
        found.sort();
        found.dedup();
        let server = |ip: IpAddr| Server {
            source: self.clone(),
            address: SocketAddr::new(ip.to_canonical(), self.port),
            error: None,
        };
        found.into_iter().take(RESOLVED_MAX).map(server).collect()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// An IP address or a DNS name. A numeric last label means a mistyped address.
fn is_host(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let ends_in_number = text.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
    text.parse::<IpAddr>().is_ok() || (text.len() <= 253 && text.split('.').all(is_label) && !ends_in_number)
}
