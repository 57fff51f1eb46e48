//! Hop credentials and peer authorization. A peer must be a proxy of this cluster whose node is in
//! the routing table. The node supplies and renews the credentials, which are valid only for hops.
//! The handshake rules are in `pki`.

use nodectl_base::clock;
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use nodectl_pki::{Credentials, Expect, Role};
use rustls::pki_types::{CertificateDer, ServerName};
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// A placeholder: peers are not identified by address, but TLS needs a server name.
const NAME: &str = "hop.nodectl.invalid";
/// The versions of `dedicated.rs`, oldest first.
const DEDICATED_ALPNS: [&[u8]; 3] = [b"nodectl-tcp/1", b"nodectl-tcp/2", b"nodectl-tcp/3"];

/// 0 for any other protocol.
pub(super) fn dedicated_version(alpn: Option<&[u8]>) -> usize {
    DEDICATED_ALPNS.iter().position(|known| Some(*known) == alpn).map_or(0, |at| at + 1)
}

pub(super) fn is_dedicated(alpn: Option<&[u8]>) -> bool {
    alpn.is_some_and(|alpn| DEDICATED_ALPNS.contains(&alpn))
}

/// The current credentials, ready for handshakes. Renewal creates a new value.
#[derive(Debug)]
pub struct Tls {
    credentials: Credentials,
    acceptor: Arc<rustls::ServerConfig>,
}

/// The authenticated peer, and the time at which the first of the two certificates expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Met {
    pub node: NodeId,
    pub until: Timestamp,
}

impl Tls {
    /// # Errors
    /// The credentials are not a proxy's, or are unusable.
    pub fn new(credentials: Credentials) -> Result<Self, nodectl_pki::Error> {
        let role = credentials.identity().role;
        if role != Role::Proxy {
            return Err(nodectl_pki::Error::Refused(format!(
                "the credentials are a {role}'s, not a proxy's"
            )));
        }
        let mut acceptor = nodectl_pki::server_config(&credentials, true, false)?;
        for protocol in DEDICATED_ALPNS {
            acceptor.alpn_protocols.insert(0, protocol.to_vec());
        }
        Ok(Self { credentials, acceptor: Arc::new(acceptor) })
    }

    /// Whether `earlier` trusts a CA that these credentials do not.
    pub(crate) fn distrusts_any_of(&self, earlier: &Tls) -> bool {
        earlier.credentials.roots().iter().any(|root| !self.credentials.roots().contains(root))
    }

    pub fn is_expired(&self) -> bool {
        self.credentials.not_after() <= clock::now()
    }

    /// Performs the client handshake with a peer that must be `node`'s proxy.
    ///
    /// # Errors
    /// The peer has another identity, or the connection broke.
    pub async fn connect(
        &self,
        node: NodeId,
        stream: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Met)> {
        self.connect_offering(&[], node, stream).await
    }

    /// As [`Self::connect`], but the peer may choose one of [`DEDICATED_ALPNS`].
    pub(super) async fn connect_dedicated(
        &self,
        node: NodeId,
        stream: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Met)> {
        self.connect_offering(&DEDICATED_ALPNS, node, stream).await
    }

    async fn connect_offering(
        &self,
        protocols: &[&[u8]],
        node: NodeId,
        stream: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Met)> {
        let expect = Expect { roles: vec![Role::Proxy], id: Some(node.0) };
        let mut config = nodectl_pki::client_config(&self.credentials, expect).map_err(io::Error::other)?;
        config.alpn_protocols.extend(protocols.iter().copied().map(<[u8]>::to_vec));
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let (_, session) = stream.get_ref();
        let met = self.met(session.alpn_protocol(), session.peer_certificates())?;
        Ok((stream, met))
    }

    /// Performs the client handshake with the API port of any server, for HTTP/1.1.
    ///
    /// # Errors
    /// The peer is not a server of this cluster, or the connection broke.
    pub async fn connect_to_server(&self, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        let expect = Expect { roles: vec![Role::Server], id: None };
        let mut config = nodectl_pki::client_config(&self.credentials, expect).map_err(io::Error::other)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];

        let name = ServerName::try_from(nodectl_pki::SERVERS).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }

    /// As [`Self::connect_to_server`], without showing the proxy's certificate.
    ///
    /// # Errors
    /// The peer is not a server of this cluster, or the connection broke.
    pub async fn connect_anonymously(&self, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        let expect = Expect { roles: vec![Role::Server], id: None };
        let config =
            nodectl_pki::anonymous_client_config(&self.credentials, expect).map_err(io::Error::other)?;
        let name = ServerName::try_from(nodectl_pki::SERVERS).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }

    /// Performs the server handshake on an accepted connection.
    ///
    /// # Errors
    /// The peer is not a proxy of this cluster, or the connection broke.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(server::TlsStream<TcpStream>, Met)> {
        let stream = TlsAcceptor::from(Arc::clone(&self.acceptor)).accept(stream).await?;
        let (_, session) = stream.get_ref();
        let met = self.met(session.alpn_protocol(), session.peer_certificates())?;
        Ok((stream, met))
    }

    fn met(&self, alpn: Option<&[u8]>, chain: Option<&[CertificateDer<'_>]>) -> io::Result<Met> {
        let refused = |reason: &str| io::Error::new(io::ErrorKind::PermissionDenied, reason.to_owned());
        if alpn != Some(b"h2") && !is_dedicated(alpn) {
            return Err(refused("it does not speak HTTP/2"));
        }

        // TLS verified the chain; its identity must be checked here.
        let chain = chain.unwrap_or_default();
        let peer = nodectl_pki::peer_of(chain).map_err(io::Error::other)?;
        if peer.identity.role != Role::Proxy || peer.identity.cluster != self.credentials.identity().cluster {
            return Err(refused("it is not a proxy of this cluster"));
        }

        let own = chain.first().ok_or_else(|| refused("there is no certificate"))?;
        let (_, until) = nodectl_pki::validity_of(own).map_err(io::Error::other)?;
        let until = until.min(self.credentials.not_after());
        Ok(Met { node: NodeId(peer.identity.id), until })
    }
}
