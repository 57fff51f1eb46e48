//! Keeps the containers' requests to public routes on this node while its address is among the trusted proxies.
//! Another node would believe their forwarding headers, but this one knows its containers.

use ipnet::IpNet;
use nodectl_base::telemetry::Health;
use nodectl_model::edge::EdgeConfig;
use nodectl_proxy::Supervisor;
use nodectl_runtime::network::{self, Network};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The host's addresses and the proxy's listeners rarely change.
const POLL: Duration = Duration::from_secs(30);

/// `configs` has the edge configuration first, once that has arrived.
pub(super) async fn follow<T>(
    network: Arc<Network>,
    proxy: Arc<Supervisor>,
    mut configs: watch::Receiver<Option<(EdgeConfig, T)>>,
) {
    let mut health = Health::new("keeping the containers' requests on this node");
    loop {
        let (trusted, tcp_ports) = read(&mut configs);
        health.record(update(&network, &proxy, &trusted, &tcp_ports).await);
        tokio::select! {
            changed = configs.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL), if !trusted.is_empty() => {}
        }
    }
}

/// The trusted networks and the public TCP ports.
fn read<T>(configs: &mut watch::Receiver<Option<(EdgeConfig, T)>>) -> (Vec<IpNet>, BTreeSet<u16>) {
    let configs = configs.borrow_and_update();
    let Some((config, _)) = configs.as_ref() else { return Default::default() };
    let trusted = config.trusted_proxies.iter().filter_map(|network| network.parse().ok());
    (trusted.collect(), config.tcp.keys().copied().collect())
}

async fn update(
    network: &Network,
    proxy: &Supervisor,
    trusted: &[IpNet],
    tcp_ports: &BTreeSet<u16>,
) -> Result<(), network::Error> {
    let is_trusted = |address: IpAddr| trusted.iter().any(|network| network.contains(&address));
    let mut listeners = BTreeSet::new();
    if !trusted.is_empty() && network.host_addresses().await?.into_iter().map(IpAddr::V4).any(is_trusted) {
        let added = proxy.edge().watch_listeners();
        listeners = super::endpoints::public(proxy.addresses().iter().chain(added.borrow().keys()));
        listeners.retain(|listener| !tcp_ports.contains(&listener.port()));
    }
    network.set_own_proxy(listeners).await
}
