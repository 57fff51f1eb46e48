//! The host's addresses and the proxy's public listeners: keeps the listeners open to this node's containers, and
//! supplies both for the node's report to the cluster.

use super::subnets::{Status, Subnets};
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_base::telemetry::Health;
use nodectl_model::cluster::endpoints::{ADDRESSES_MAX, Endpoints, LISTENERS_MAX};
use nodectl_model::cluster::subnets::Allocation;
use nodectl_proxy::Supervisor;
use nodectl_runtime::network::{self, Network};
use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// With its introduction, a finding must stay below the API's limit of 1,024 bytes.
const PROBLEMS_BYTES_MAX: usize = 900;

/// The state of the host's network that the node reports.
pub(crate) struct HostNetwork {
    /// `None` in trial mode.
    network: Option<Arc<Network>>,
    /// `None` on a standalone node too.
    subnets: Option<Arc<Subnets>>,
    subnet_status: watch::Receiver<Status>,
    listeners: watch::Receiver<BTreeSet<SocketAddrV4>>,
}

impl HostNetwork {
    /// Starts to follow the proxy's listeners.
    pub fn spawn(
        tasks: &mut Tasks,
        network: Option<Arc<Network>>,
        subnets: Option<Arc<Subnets>>,
        proxy: &Supervisor,
    ) -> Self {
        let subnet_status =
            subnets.as_ref().map_or_else(|| watch::channel(Status::default()).1, |it| it.status());
        let (http, mut added) = (proxy.addresses().to_vec(), proxy.edge().watch_listeners());
        let (sender, listeners) = watch::channel(public(http.iter().chain(added.borrow().keys())));

        let Some(firewall) = network.clone() else {
            return Self { network, subnets, subnet_status, listeners };
        };
        tasks.spawn_until_shutdown("public ports", Policy::Finite, async move {
            let mut health = Health::new("opening the public ports to containers");
            loop {
                let current = public(http.iter().chain(added.borrow_and_update().keys()));
                sender.send_replace(current.clone());
                if !health.record(firewall.set_listeners(current).await) {
                    tokio::time::sleep(RETRY_AFTER).await;
                } else if added.changed().await.is_err() {
                    return Ok(());
                }
            }
        });

        Self { network, subnets, subnet_status, listeners }
    }

    pub async fn endpoints(&self) -> Result<Endpoints, network::Error> {
        let Some(network) = &self.network else { return Ok(Endpoints::default()) };
        let addresses = network.host_addresses().await?.into_iter().take(ADDRESSES_MAX).collect();
        let listeners = self.listeners.borrow().iter().copied().take(LISTENERS_MAX).collect();
        let ipv6_addresses = network.host_ipv6_addresses().await?.into_iter().take(ADDRESSES_MAX).collect();
        let networks = match &self.subnets {
            Some(subnets) => Some(subnets.host_networks().await?),
            None => None,
        };
        Ok(Endpoints { addresses, listeners, ipv6_addresses, networks, subnet: Allocation::Unset })
    }

    /// The text of the `container-network` finding, if there is a problem.
    pub fn finding(&self) -> Option<String> {
        let mut problems = self.network.as_ref()?.problems();
        problems.extend(self.subnet_status.borrow().problem.clone());
        finding(&problems)
    }

    /// Waits until the listeners or the subnets change, or at most for `timeout`.
    pub async fn wait_for_change(&mut self, timeout: Duration) {
        tokio::select! {
            Ok(()) = self.listeners.changed() => {}
            Ok(()) = self.subnet_status.changed() => {}
            () = clock::tick(timeout) => {}
        }
    }
}

/// The listeners that a container can address.
pub(super) fn public<'a>(listeners: impl Iterator<Item = &'a SocketAddr>) -> BTreeSet<SocketAddrV4> {
    let usable = listeners.filter_map(|listener| match listener {
        SocketAddr::V4(listener) if !listener.ip().is_loopback() => Some(*listener),
        _ => None,
    });
    usable.collect()
}

fn finding(problems: &[String]) -> Option<String> {
    let mut text = problems.join("; ").replace(char::is_control, " ");
    while text.len() > PROBLEMS_BYTES_MAX {
        text.pop();
    }
    (!text.is_empty()).then(|| format!("has a problem with its containers' network: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_is_one_line_that_the_api_accepts() {
        assert_eq!(finding(&[]), None);
        let text = finding(&["a\nb".to_owned(), "é".repeat(2000)]).unwrap();
        assert!(text.len() <= 1024 && text.contains(": a b; é"), "{text}");
    }
}
