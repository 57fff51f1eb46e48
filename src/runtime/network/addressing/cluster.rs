//! The subnets that a cluster assigns: lists the networks that they must avoid, and applies them.

use crate::host::nameservers;
use crate::network::host::{lock_namespace, netfilter, route};
use crate::network::subnet::Subnet;
use crate::network::{Error, Firewall, Network, Shared, conntrack, kernel, links};
use ipnet::Ipv4Net;
use nodectl_model::cluster::subnets::{conflicts, summarize, surroundings};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// An assigned subnet that this node does not use, because it would hide a network of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubnetConflict {
    pub subnet: Ipv4Net,
    pub of_host: Ipv4Net,
}

impl Network {
    pub fn local_subnet(&self) -> Ipv4Net {
        self.shared.host.subnet.into()
    }

    /// The subnet of new containers, unless that is the local one.
    pub fn added_subnet(&self) -> Option<Ipv4Net> {
        let layout = self.shared.host.layout();
        (layout.current() != layout.local).then(|| layout.current().into())
    }

    /// The added subnets that remain only for their running containers.
    pub fn replaced_subnets(&self) -> BTreeSet<Ipv4Net> {
        let layout = self.shared.host.layout();
        let current = layout.current();
        layout.added_subnets().filter(|subnet| *subnet != current).map(Ipv4Net::from).collect()
    }

    /// The host's private networks, other than those of this bridge.
    pub async fn routed_networks(&self) -> Result<BTreeSet<Ipv4Net>, Error> {
        self.with(|shared| Ok(summarize(shared.host_networks(|link| link == shared.host.bridge)?))).await
    }

    /// The private networks behind the default route that have a name server, or have answered a tracked connection.
    pub async fn contacted_networks(&self) -> Result<BTreeSet<Ipv4Net>, Error> {
        self.with(|shared| {
            let flows = conntrack::list(&mut netfilter()?).map_err(kernel("list the tracked connections"))?;
            let answered = flows.iter().filter(|flow| flow.is_answered);
            let ends = answered.flat_map(|flow| [*flow.original.source.ip(), *flow.reply.source.ip()]);
            let name_servers = nameservers::of_host().into_iter().filter_map(|address| match address {
                IpAddr::V4(address) => Some(address),
                IpAddr::V6(_) => None,
            });

            let routed = summarize(shared.host_networks(|_| false)?);
            let unrouted =
                ends.chain(name_servers).filter(|address| !routed.iter().any(|it| it.contains(address)));
            Ok(summarize(unrouted.map(surroundings).collect()))
        })
        .await
    }

    /// Gives new containers addresses in `own`, and sends TCP for the `remote` subnets to the proxy. Returns the subnets
    /// that it left out. Each call also removes the former subnets that have no container left.
    pub async fn set_subnets(
        &self,
        own: Ipv4Net,
        remote: Vec<Ipv4Net>,
    ) -> Result<Vec<SubnetConflict>, Error> {
        self.with(move |shared| {
            let own_conflict = shared.set_own_subnet(own);
            let mut found = shared.set_remote_subnets(&remote)?;
            found.extend(own_conflict?);
            if let Some(bypass) = shared.bypass().as_mut() {
                bypass
                    .on_link
                    .update(&shared.host.layout())
                    .map_err(kernel("update the containers' routes"))?;
            }
            Ok(found)
        })
        .await
    }
}

impl Shared {
    fn set_own_subnet(&self, subnet: Ipv4Net) -> Result<Option<SubnetConflict>, Error> {
        let firewall = self.firewall();
        // Held throughout, so that no container gets an address in a subnet that is incomplete.
        let state = self.state();
        let slots: Vec<u32> = state.entries.values().map(|entry| entry.slot).collect();
        let old = self.host.layout();
        let new = old.with_current(subnet.into(), &slots).ok_or_else(|| Error::BadSubnet {
            subnet: subnet.to_string(),
            problem: "too many earlier subnets still have containers; restart their apps".into(),
        })?;
        if new == old || *firewall == Firewall::TakenAway {
            return Ok(None);
        }

        // A node of another cluster on this host may have been given the same subnet.
        let _lock = lock_namespace()?;
        if !old.subnets().any(|known| known == new.current())
            && let Some(conflict) = find_conflict(subnet, &self.host_networks(|_| false)?)
        {
            return Ok(Some(conflict));
        }

        if let Err(error) = self.host.set_layout(new, &self.records, slots.clone()) {
            // Report the original error, not that of the rollback.
            _ = self.host.set_layout(old, &self.records, slots);
            return Err(error);
        }
        tracing::debug!(%subnet, "changed the bridge's subnets");
        Ok(None)
    }

    fn set_remote_subnets(&self, subnets: &[Ipv4Net]) -> Result<Vec<SubnetConflict>, Error> {
        // Containers never reach the bridge of another node on this host, so it has nothing to hide.
        let of_host = self.host_networks(|link| link.starts_with("ndctl-") && link != self.host.bridge)?;
        let mut found = Vec::new();
        let mut usable = BTreeSet::new();
        for subnet in subnets {
            match find_conflict(*subnet, &of_host) {
                Some(conflict) => found.push(conflict),
                None => _ = usable.insert(Subnet::from(*subnet)),
            }
        }

        if !self.host.has_remote_subnets(&usable) {
            self.write_set(|host| host.set_remote_subnets(usable))?;
        }
        Ok(found)
    }

    fn host_networks(&self, skips_link: impl Fn(&str) -> bool) -> Result<BTreeSet<Ipv4Net>, Error> {
        let failed = || kernel("list the host's addresses and routes");
        let mut socket = route()?;
        let all_links = links::list(&mut socket).map_err(failed())?;
        let skipped: BTreeSet<u32> =
            all_links.iter().filter(|it| skips_link(&it.name)).map(|it| it.index).collect();
        let networks = links::networks_in_use(&mut socket).map_err(failed())?;
        Ok(networks
            .into_iter()
            .filter(|(_, link)| !skipped.contains(link))
            .map(|(it, _)| Ipv4Net::from(it))
            .collect())
    }
}

fn find_conflict(subnet: Ipv4Net, of_host: &BTreeSet<Ipv4Net>) -> Option<SubnetConflict> {
    // A conflicting network is within the same /16.
    let nearby = of_host.range(surroundings(subnet.network())..=Ipv4Net::from(subnet.broadcast()));
    nearby.copied().find(|it| conflicts(subnet, *it)).map(|of_host| SubnetConflict { subnet, of_host })
}
