//! Hop credentials and peer authorization. A peer must be a proxy of this cluster whose node is in
//! the routing table. The node supplies and renews the credentials, which are valid only for hops.
//! The handshake rules are in `pki`.

use crate::clock;
use crate::model::ids::NodeId;
use crate::model::time::Timestamp;
use crate::pki::{self, Credentials, Expect, Role};
use rustls::pki_types::{CertificateDer, ServerName};
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// Addresses mean nothing; TLS wants a name in its greeting.
const NAME: &str = "hop.nodectl.invalid";

/// The credentials of the day, ready for handshakes. One that was renewed is another value.
#[derive(Debug)]
pub struct Tls {
    credentials: Credentials,
    acceptor: Arc<rustls::ServerConfig>,
}

/// Who was met, and until when what both have shown is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Met {
    pub node: NodeId,
    pub until: Timestamp,
}

impl Tls {
    /// # Errors
    /// They are no proxy's, or can't be used.
    pub fn new(credentials: Credentials) -> Result<Self, pki::Error> {
        let role = credentials.identity().role;
        if role != Role::Proxy {
            return Err(pki::Error::Refused(format!("the credentials are a {role}'s, not a proxy's")));
        }
        let acceptor = Arc::new(pki::server_config(&credentials, true, false)?);
        Ok(Self { credentials, acceptor })
    }

    pub fn is_expired(&self) -> bool {
        self.credentials.not_after() <= clock::now()
    }

    /// The handshake with a peer, who must be `node`'s proxy.
    ///
    /// # Errors
    /// It is not, or the connection broke.
    pub async fn connect(
        &self,
        node: NodeId,
        stream: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Met)> {
        let expect = Expect { roles: vec![Role::Proxy], id: Some(node.0) };
        let config = pki::client_config(&self.credentials, expect).map_err(io::Error::other)?;
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let (_, session) = stream.get_ref();
        let met = self.met(session.alpn_protocol(), session.peer_certificates())?;
        Ok((stream, met))
    }

    /// The handshake with somebody who came.
    ///
    /// # Errors
    /// It is no proxy of this cluster, or the connection broke.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(server::TlsStream<TcpStream>, Met)> {
        let stream = TlsAcceptor::from(Arc::clone(&self.acceptor)).accept(stream).await?;
        let (_, session) = stream.get_ref();
        let met = self.met(session.alpn_protocol(), session.peer_certificates())?;
        Ok((stream, met))
    }

    fn met(&self, alpn: Option<&[u8]>, chain: Option<&[CertificateDer<'_>]>) -> io::Result<Met> {
        let refused = |why: &str| io::Error::new(io::ErrorKind::PermissionDenied, why.to_owned());
        if alpn != Some(b"h2") {
            return Err(refused("it does not speak HTTP/2"));
        }
        // The chain was verified; whose it is has to be looked at here.
        let chain = chain.unwrap_or_default();
        let peer = pki::peer_of(chain).map_err(io::Error::other)?;
        if peer.identity.role != Role::Proxy || peer.identity.cluster != self.credentials.identity().cluster {
            return Err(refused("it is not a proxy of this cluster"));
        }
        let own = chain.first().ok_or_else(|| refused("there is no certificate"))?;
        let (_, until) = pki::validity_of(own).map_err(io::Error::other)?;
        let until = until.min(self.credentials.not_after());
        Ok(Met { node: NodeId(peer.identity.id), until })
    }
}
