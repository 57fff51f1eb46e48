//! The runtime's network interface: attaches and detaches a namespace.
//!
//! The node's bridge implements it; tests, and hosts that want no network, use [`Unplugged`].

use nodectl_model::routes::policy::Caller;
use std::future::Future;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;

/// A container's network addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attachment {
    pub address: IpAddr,
    pub gateway: IpAddr,
}

pub type Reply<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// Connects network namespaces. `key` is `instance.attempt`.
pub trait Wiring: Send + Sync {
    /// Called between create and start: the namespace exists and nothing runs in it. Successive containers of
    /// one `owner` should get the same address.
    fn attach(&self, key: &str, netns: OwnedFd, owner: Option<String>) -> Reply<'_, Option<Attachment>>;
    /// Called after `attach`. The container starts only once this has returned.
    fn identify(&self, _key: &str, _address: IpAddr, _caller: Caller) -> Reply<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Called once, before any `attach`, with the key, address and identity of each adopted container.
    fn restore(&self, _adopted: Vec<(String, IpAddr, Caller)>) {}
    /// Idempotent; also called for what was never attached.
    fn detach(&self, key: &str) -> Reply<'_, ()>;
    /// A descriptor that each shim keeps open, so that the containers' isolation outlives the node process.
    fn isolation_socket(&self) -> Option<OwnedFd> {
        None
    }
    /// The name server that containers are given.
    fn gateway(&self) -> Option<IpAddr>;
    /// Whether the gateway serves DNS. If not, the host's name servers are listed too.
    fn answers_names(&self) -> bool {
        false
    }
}

/// No network but loopback.
pub struct Unplugged;

impl Wiring for Unplugged {
    fn attach(&self, _key: &str, _netns: OwnedFd, _owner: Option<String>) -> Reply<'_, Option<Attachment>> {
        Box::pin(std::future::ready(Ok(None)))
    }
    fn detach(&self, _key: &str) -> Reply<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }
    fn gateway(&self) -> Option<IpAddr> {
        None
    }
}
