//! Connections to one server of a declared outside service, for requests and health checks alike.

use super::tls::{self, Verifier};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nodectl_model::outside::guard::Forbidden;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// By the extra CAs, and whether it is for HTTP/2.
type Configs = BTreeMap<(String, bool), Weak<Settings>>;

/// Each configuration has its own copy of the system's CAs, so equal ones are shared.
static CONFIGS: Mutex<Configs> = Mutex::new(BTreeMap::new());

/// Listing hundreds of interfaces takes too long to do it for each connection.
const INTERFACES_MAX_AGE: Duration = Duration::from_secs(1);
const BRIDGE_PREFIX: &str = "ndctl-";

static INTERFACES: Mutex<Option<(Instant, Vec<InterfaceAddress>)>> = Mutex::new(None);

/// Opens a connection to an address that passes [`check_not_local`].
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    check_not_local(address.ip())?;
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Refuses the addresses of this machine and its containers. The cluster's guard knows only those that the nodes have
/// reported.
pub fn check_not_local(ip: IpAddr) -> io::Result<()> {
    let mut known = INTERFACES.lock().expect("no panic while it is locked");
    if known.as_ref().is_none_or(|(read_at, _)| read_at.elapsed() >= INTERFACES_MAX_AGE) {
        *known = Some((Instant::now(), getifaddrs()?.collect()));
    }

    let reason = known.iter().flat_map(|(_, all)| all).find_map(|interface| conflict(interface, ip));
    reason.map_or(Ok(()), |reason| Err(io::Error::other(reason)))
}

fn conflict(interface: &InterfaceAddress, ip: IpAddr) -> Option<Forbidden> {
    let own = interface.address?;
    let ip = match ip {
        IpAddr::V4(ip) => ip,
        IpAddr::V6(ip) => return (own.as_sockaddr_in6()?.ip() == ip).then_some(Forbidden::Node),
    };

    let own = own.as_sockaddr_in()?.ip();
    if own == ip {
        return Some(Forbidden::Node);
    }
    let mask = interface.netmask?.as_sockaddr_in()?.ip();
    let is_bridge = interface.interface_name.starts_with(BRIDGE_PREFIX);
    (is_bridge && (own & mask) == (ip & mask)).then_some(Forbidden::Container)
}

/// The TLS settings for a service.
#[derive(Clone, Debug)]
pub struct Trust(Arc<Settings>);

#[derive(Debug)]
struct Settings {
    config: Arc<ClientConfig>,
    verifier: Verifier,
}

/// Whether `host` is a DNS name, since SNI cannot carry an IP address.
pub fn is_sni_name(host: &str) -> bool {
    matches!(ServerName::try_from(host), Ok(ServerName::DnsName(_)))
}

impl Trust {
    /// Trusts the system's CAs and the certificates in `ca_pem`.
    pub fn new(ca_pem: &str, is_http2: bool) -> Self {
        let mut configs = CONFIGS.lock().expect("no panic while it is locked");
        configs.retain(|_, config| config.strong_count() > 0);
        let shared = configs.entry((ca_pem.to_owned(), is_http2)).or_default();
        if let Some(settings) = shared.upgrade() {
            return Self(settings);
        }

        let verifier = Verifier::new(ca_pem);
        let mut config = tls::config_with(verifier.clone());
        config.alpn_protocols.extend(is_http2.then(|| b"h2".to_vec()));
        // A resumed session would hide a certificate that has expired or was replaced.
        config.resumption = rustls::client::Resumption::disabled();
        let settings = Arc::new(Settings { config: Arc::new(config), verifier });
        *shared = Arc::downgrade(&settings);
        Self(settings)
    }

    /// These settings for a handshake with one of the virtual hosts of the server `name`, which may present the
    /// certificate of either.
    pub fn also_accepting(&self, name: &str) -> io::Result<Self> {
        let mut verifier = self.0.verifier.clone();
        verifier.other_name = Some(ServerName::try_from(name.to_owned()).map_err(io::Error::other)?);
        let mut config = ClientConfig::clone(&self.0.config);
        config.dangerous().set_certificate_verifier(Arc::new(verifier.clone()));
        Ok(Self(Arc::new(Settings { config: Arc::new(config), verifier })))
    }

    /// Starts TLS with a server that must have a certificate for `name`.
    pub async fn handshake(&self, name: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(&self.0.config)).connect(name, stream).await
    }
}
