//! The host name of the dashboard. Proxies relay it to the servers, and no app may use it.

use super::options::IngressOption;
use crate::ClusterState;
use crate::routes::options::TlsMode;
use serde::{Deserialize, Serialize};

const HTTPS_PORT: u16 = 443;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DashboardAddress {
    pub host: String,
    /// The port at which browsers reach the proxies over HTTPS.
    pub port: u16,
}

impl DashboardAddress {
    /// Reads a value that [`IngressOption::normalize`] returned.
    pub fn parse(stored: &str) -> Self {
        let (host, port) = stored.split_once(':').unwrap_or((stored, ""));
        Self { host: host.to_owned(), port: port.parse().unwrap_or(HTTPS_PORT) }
    }

    /// The URL of a path on the dashboard's host.
    pub fn url(&self, path: &str) -> String {
        self.url_on(&self.host, path)
    }

    /// The URL of a path on another host of the cluster. The path starts with `/`, or is empty.
    pub fn url_on(&self, host: &str, path: &str) -> String {
        match self.port {
            HTTPS_PORT => format!("https://{host}{path}"),
            port => format!("https://{host}:{port}{path}"),
        }
    }
}

impl ClusterState {
    pub fn dashboard_address(&self) -> Option<DashboardAddress> {
        IngressOption::DashboardHost.get(self).map(DashboardAddress::parse)
    }

    /// The dashboard's host, with the source of its certificate.
    pub fn dashboard_tls_host(&self) -> Option<(String, TlsMode)> {
        let is_manual = IngressOption::DashboardTls.get(self) == Some("manual");
        Some((self.dashboard_address()?.host, if is_manual { TlsMode::Manual } else { TlsMode::Auto }))
    }
}
