//! The edge configuration: everything a proxy needs, besides routes, to accept public connections.
//!
//! It holds private keys in the clear, so it exists only in memory. It is serialized as JSON, to
//! workers inside a box sealed to their key and to the proxy over its control socket.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use zeroize::{Zeroize, Zeroizing};

/// The edge configuration of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeConfig {
    /// Those that do not travel as a `CertificateSet`: a local CA's.
    pub certificates: Vec<EdgeCertificate>,
    pub challenges: Vec<Challenge>,
    /// See [`probe_prefix`].
    pub probe_prefix: Option<String>,
    /// Hosts that wait for their first automatic certificate, and get a self-signed one unless an upload
    /// covers them.
    pub pending_hosts: Vec<String>,
    /// Some app takes on-demand names, so the proxy asks about names that it has no certificate for.
    pub has_on_demand: bool,
    /// By public port.
    pub tcp: BTreeMap<u16, TcpTarget>,
    /// Networks in CIDR notation.
    pub trusted_proxies: Vec<String>,
    /// Whether trusted proxies may start a connection with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// The node is being drained, so its health endpoint fails.
    pub is_draining: bool,
    /// Tells the node, rather than its proxy, to open the port for `git push` over SSH.
    pub has_ssh_keys: bool,
    /// The port on which clients reach this node's HTTPS listener.
    pub https_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<crate::sign_in::edge::DashboardEdge>,
    pub controls: crate::ingress::controls::Controls,
    pub api: crate::ingress::api_callers::ApiEdge,
    /// Proves to the proxy that a connection comes from its node. Each node process chooses its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_key: Option<crate::sign_in::signed::Key>,
}

impl EdgeConfig {
    pub fn to_json(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(serde_json::to_vec(self).expect("strings and numbers serialize"))
    }
}

/// A certificate chain with its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeCertificate {
    /// Lower-case names, possibly wildcards or IP addresses.
    pub hosts: Vec<String>,
    pub not_after_ms: u64,
    /// Leaf first.
    pub chain_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for EdgeCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EdgeCertificate({})", self.hosts.join(", "))
    }
}

impl Drop for EdgeCertificate {
    fn drop(&mut self) {
        self.key_pem.zeroize();
    }
}

/// The internal TCP service behind a public port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpTarget {
    /// Identifies the app's internal address.
    pub app_number: u16,
    pub port: u16,
}

/// A pending ACME challenge (RFC 8555 §8), which every node answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    pub host: String,
    pub token: String,
    pub key_authorization: String,
}

/// The response to an http-01 request whose token starts with [`probe_prefix`].
pub const PROBE_RESPONSE: &str = "nodectl\n";

/// The start of the tokens with which the leader tests whether a name leads to this cluster, and not to another.
pub fn probe_prefix(cluster_id: u128) -> String {
    format!("nodectl-{}-", &blake3::hash(&cluster_id.to_le_bytes()).to_hex()[..16])
}

/// Whether a certificate for `names` is valid for `host`. A wildcard stands for exactly one label.
pub fn covers(names: &[String], host: &str) -> bool {
    let wildcard = wildcard_for(host);
    names.iter().any(|name| name == host || Some(name) == wildcard.as_ref())
}

/// `*.example.com` for `shop.example.com`.
pub fn wildcard_for(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

/// The value of `--https`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HttpsListen {
    /// The HTTP listener's IP address with the usual port. Failing to bind it is only a warning.
    #[default]
    Default,
    Off,
    At(SocketAddr),
}

impl HttpsListen {
    /// The default port of `nodectl dev`.
    pub const DEV_PORT: u16 = 8443;
    /// The default port of a cluster node.
    pub const PORT: u16 = 443;

    pub fn is_default(&self) -> bool {
        *self == Self::Default
    }

    pub fn address(self, http: SocketAddr, default_port: u16) -> Option<SocketAddr> {
        match self {
            Self::Default => Some(SocketAddr::new(http.ip(), default_port)),
            Self::Off => None,
            Self::At(address) => Some(address),
        }
    }
}

impl FromStr for HttpsListen {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let address = match text {
            "default" => return Ok(Self::Default),
            "off" => return Ok(Self::Off),
            _ if text.starts_with(':') => format!("0.0.0.0{text}").parse(),
            _ => text.parse(),
        };
        address.map(Self::At).map_err(|_| "expected IP:PORT, such as 0.0.0.0:443, or off".to_owned())
    }
}

impl fmt::Display for HttpsListen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Off => f.write_str("off"),
            Self::At(address) => address.fmt(f),
        }
    }
}

impl TryFrom<String> for HttpsListen {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<HttpsListen> for String {
    fn from(listen: HttpsListen) -> String {
        listen.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_exactly_one_label() {
        let names = ["*.example.com".to_owned()];
        assert!(covers(&names, "shop.example.com") && covers(&names, "*.example.com"));
        assert!(!covers(&names, "example.com") && !covers(&names, "a.shop.example.com"));
    }
}
