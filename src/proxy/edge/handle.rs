//! The node's handle on the edge of its proxy. The supervisor forwards each change, and repeats the
//! latest state to every new proxy process.

use super::listeners::{Listener, ListenerSet, Protocol, other_family};
use crate::Error;
use crate::control::wire;
use nodectl_model::edge::EdgeConfig;
use nodectl_model::ingress::certificate_set::CertificateSet;
use nodectl_model::sign_in::signed::Key;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{broadcast, watch};

/// The proxy passes on fewer names than this before it has an answer.
const NAMES_QUEUED: usize = 256;

#[derive(Debug)]
pub struct EdgeHandle {
    pub(crate) config: watch::Sender<Option<Arc<Published>>>,
    pub(crate) listeners: watch::Sender<ListenerSet>,
    /// On-demand names, from the proxy and back to it.
    pub(crate) wanted: broadcast::Sender<String>,
    pub(crate) refused: broadcast::Sender<String>,
    pub(crate) node_key: Key,
    workers: usize,
}

/// The latest edge configuration, with its certificates.
#[derive(Debug)]
pub struct Published {
    config: EdgeConfig,
    pub certificates: CertificateSet,
}

impl Published {
    /// `held` are the certificates that the proxy has, if they are known.
    pub fn to_frame(&self, held: Option<&CertificateSet>) -> wire::Edge {
        let changes = self.certificates.changes_since(held.unwrap_or(&CertificateSet::default()));
        wire::Edge {
            json: self.config.to_json().to_vec(),
            certificate_changes: changes.to_json().to_vec(),
            keeps_certificates: held.is_some(),
        }
    }
}

impl EdgeHandle {
    /// `adopted` are the listeners of a proxy that was already running.
    pub fn new(adopted: ListenerSet, workers: usize) -> Self {
        Self {
            config: watch::Sender::new(None),
            listeners: watch::Sender::new(adopted),
            wanted: broadcast::Sender::new(NAMES_QUEUED),
            refused: broadcast::Sender::new(NAMES_QUEUED),
            node_key: Key(nodectl_base::clock::random_bytes()),
            workers,
        }
    }

    /// Watches the HTTPS and TCP listeners, and the HTTP listener's counterpart in the other IP family.
    pub fn watch_listeners(&self) -> watch::Receiver<ListenerSet> {
        self.listeners.subscribe()
    }

    pub fn publish(&self, mut config: EdgeConfig, certificates: CertificateSet) {
        config.node_key = Some(self.node_key.clone());
        self.config.send_replace(Some(Arc::new(Published { config, certificates })));
    }

    /// The names for which clients wait for an on-demand certificate.
    pub fn wanted_certificates(&self) -> broadcast::Receiver<String> {
        self.wanted.subscribe()
    }

    /// Ends the wait of the clients of `host`.
    pub fn refuse_certificate(&self, host: String) {
        // Fails only once the supervisor has ended.
        let _ = self.refused.send(host);
    }

    /// Listens on `address` unless the proxy does already, and returns it with the actual port.
    pub fn listen(&self, address: SocketAddr, protocol: Protocol) -> Result<SocketAddr, Error> {
        if self.listeners.borrow().get(&address).is_some_and(|listener| listener.protocol == protocol) {
            return Ok(address);
        }
        let listener = Arc::new(Listener::bind(address, protocol, self.workers)?);
        let bound = listener.address;
        self.listeners.send_modify(|listeners| drop(listeners.insert(bound, listener)));
        Ok(bound)
    }

    /// Also listens on the counterpart of `address` in the other IP family, if the host has that family.
    pub fn listen_on_other_family(&self, address: SocketAddr, protocol: Protocol) -> Result<(), Error> {
        match other_family(address).map(|other| self.listen(other, protocol)).transpose() {
            Err(Error::Listen { source, .. })
                if matches!(source.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)) =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Closes the listeners of `protocol` other than `wanted` and their counterparts. Returns
    /// whether there were any; their ports are free once the proxy has closed its copies too.
    pub fn close_others(&self, protocol: Protocol, wanted: &[SocketAddr]) -> bool {
        let is_wanted =
            |address| wanted.iter().any(|one| *one == address || other_family(*one) == Some(address));
        self.listeners.send_if_modified(|listeners| {
            let before = listeners.len();
            listeners.retain(|address, listener| listener.protocol != protocol || is_wanted(*address));
            listeners.len() != before
        })
    }
}
