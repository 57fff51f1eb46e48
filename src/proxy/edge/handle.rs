//! The node's handle on the edge of its proxy. The supervisor forwards each change, and repeats the
//! latest state to every new proxy process.

use super::listeners::{Listener, ListenerSet, Protocol, other_family};
use crate::Error;
use crate::control::wire;
use nodectl_model::edge::EdgeConfig;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug)]
pub struct EdgeHandle {
    pub config: watch::Sender<Option<wire::Edge>>,
    pub(crate) listeners: watch::Sender<ListenerSet>,
    workers: usize,
}

impl EdgeHandle {
    /// `adopted` are the listeners of a proxy that was already running.
    pub fn new(adopted: ListenerSet, workers: usize) -> Self {
        Self { config: watch::Sender::new(None), listeners: watch::Sender::new(adopted), workers }
    }

    /// Watches the HTTPS and TCP listeners, and the HTTP listener's counterpart in the other IP family.
    pub fn watch_listeners(&self) -> watch::Receiver<ListenerSet> {
        self.listeners.subscribe()
    }

    pub fn publish(&self, config: &EdgeConfig) {
        self.config.send_replace(Some(wire::Edge { json: config.to_json().to_vec() }));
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
