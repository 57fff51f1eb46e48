//! Connections to an outside TCP service: how they are opened, and when they must end. `stream.rs` carries them.

use super::{CONNECT_TIMEOUT, Server, backend_id};
use crate::table::Service;
use crate::worker::Worker;
use nodectl_base::outbound::server;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::outside::guard::{self, Forbidden};
use std::io;
use tokio::net::TcpStream;

/// The declared address that a connection leads to.
///
/// A connection ends with that declaration, or a pool would keep writing to a database that has been replaced. It
/// outlives a failed check and a changed lookup, which say nothing about it.
#[derive(Debug)]
pub struct Declared {
    node: Option<NodeId>,
    address: String,
}

impl Declared {
    /// `None` unless `backend` is a server of an outside TCP service.
    pub fn of(service: &Service, backend: InstanceId) -> Option<Self> {
        let outside = service.outside.as_ref()?;
        let server = outside.servers.iter().find(|it| backend_id(&service.key, outside, it) == backend)?;
        let (address, _) = outside.declared.iter().find(|(_, servers)| servers.contains(&server.address))?;
        Some(Self { node: outside.node, address: address.clone() })
    }

    pub fn is_in(&self, service: &Service) -> bool {
        service
            .outside
            .as_ref()
            .is_some_and(|it| it.node == self.node && it.declared.contains_key(&self.address))
    }
}

impl Server {
    /// Whether it runs on this node's host. A service with a node has settings only on that node.
    pub fn is_on_host(&self) -> bool {
        self.service.node.is_some()
    }

    /// Opens a connection that is ready to be joined with a client's.
    pub async fn connect_stream(&self, worker: &Worker) -> io::Result<TcpStream> {
        let address = self.listed.address;
        // A public port can open here before the cluster learns of it, and withdraws the server.
        let is_listener = worker.added_listeners.borrow().iter().any(|own| guard::reaches(address, *own));
        if self.is_on_host() && is_listener {
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, Forbidden::OwnPort));
        }

        let connecting = async {
            // `server::connect` refuses the host's own addresses.
            if self.is_on_host() { TcpStream::connect(address).await } else { server::connect(address).await }
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await??;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}
