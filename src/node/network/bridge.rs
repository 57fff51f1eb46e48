//! Attaches the runtime's containers to the node's network.

use super::direct::DirectPaths;
use super::egress::Egress;
use super::subnets::Subnets;
use nodectl_model::routes::policy::Caller;
use nodectl_proxy::Supervisor;
use nodectl_runtime::network::{Namespace, Network};
use nodectl_runtime::wiring::{Attachment, Reply, Wiring};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

pub struct Bridge {
    pub network: Arc<Network>,
    pub egress: Arc<Egress>,
    pub direct: Arc<DirectPaths>,
    pub subnets: Option<Arc<Subnets>>,
    pub proxy: Arc<Supervisor>,
    /// Whether DNS is served at the gateway address.
    pub answers_names: bool,
}

impl Wiring for Bridge {
    fn attach(&self, key: &str, netns: OwnedFd, owner: Option<String>) -> Reply<'_, Option<Attachment>> {
        let key = key.to_owned();
        Box::pin(async move {
            if let Some(subnets) = &self.subnets {
                subnets.wait_for_assignment().await;
            }
            let namespace = Namespace::of_descriptor(netns.try_clone().map_err(chain)?);
            let attached = self.network.attach_namespace(&key, netns, owner).await.map_err(chain)?;
            self.direct.attach(&key, attached.address, namespace);
            Ok(Some(Attachment { address: attached.address, gateway: attached.gateway }))
        })
    }

    fn identify(&self, key: &str, address: IpAddr, caller: Caller) -> Reply<'_, ()> {
        // Without a policy the proxy treats all containers alike, so a slow proxy need not delay a start.
        let must_wait = !caller.tenant.is_default()
            || caller.is_isolated
            || caller.confinement.is_some()
            || caller.project.is_some()
            || self.proxy.may_have_caller_policy();
        self.proxy.callers().insert(key, address, caller.clone());

        let key = key.to_owned();
        Box::pin(async move {
            self.egress.add(&key, address, &caller).await.map_err(chain)?;
            self.direct.identify(&key, caller).await;
            if must_wait {
                self.proxy.callers().flush().await.map_err(chain)?;
            }
            Ok(())
        })
    }

    fn restore(&self, adopted: Vec<(String, IpAddr, Caller)>) {
        self.egress.restore(&adopted);
        self.proxy.callers().restore(adopted);
    }

    fn detach(&self, key: &str) -> Reply<'_, ()> {
        self.egress.remove(key);
        self.proxy.callers().remove(key);
        let key = key.to_owned();
        Box::pin(async move {
            self.direct.remove(&key).await;
            self.network.detach(&key).await.map_err(chain)
        })
    }

    fn isolation_socket(&self) -> Option<OwnedFd> {
        self.network.isolation_socket()
    }

    fn gateway(&self) -> Option<IpAddr> {
        Some(self.network.gateway())
    }

    fn answers_names(&self) -> bool {
        self.answers_names
    }
}

/// An error with its causes, in one line.
pub fn chain(error: impl std::error::Error + Send + Sync + 'static) -> String {
    nodectl_base::errors::chain(&error)
}
