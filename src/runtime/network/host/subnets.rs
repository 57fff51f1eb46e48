//! The bridge's subnets: their choice at the start, and their addresses and routes.

use super::{Host, find, lock, netfilter, route};
use crate::network::coexistence::vpn;
use crate::network::layout::Layout;
use crate::network::netlink::Socket;
use crate::network::nft::{self, Family};
use crate::network::records::Records;
use crate::network::routes::{self, Route};
use crate::network::subnet::{self, Subnet};
use crate::network::{Addressing, Error, kernel, links, remote, rules};
use nodectl_model::cluster::subnets::conflicts;
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

impl Host {
    pub fn layout(&self) -> Layout {
        lock(&self.layout).clone()
    }

    /// A subnet has routes only while it is recorded and has its firewall rules.
    pub fn set_layout(&self, new: Layout, records: &Records, slots: Vec<u32>) -> Result<(), Error> {
        let old = std::mem::replace(&mut *lock(&self.layout), new.clone());
        for subnet in old.added_subnets().filter(|it| !new.subnets().any(|kept| kept == *it)) {
            self.unroute(subnet).map_err(kernel(format!("remove the subnet {subnet}")))?;
        }

        records.put_added_subnets(&new.added)?;
        self.put_tables(slots)?;
        self.update_isolation()?;
        self.add_routes()
    }

    /// Routes the added subnets, and the markers from which the proxy connects on behalf of a client.
    pub fn add_routes(&self) -> Result<(), Error> {
        routes::add(&mut route()?, self.bridge_index, rules::markers(), Route::Local)
            .map_err(kernel("add the route for public clients"))?;
        let layout = lock(&self.layout);
        for subnet in layout.added_subnets() {
            self.route(subnet).map_err(kernel(format!("add the subnet {subnet}")))?;
        }
        Ok(())
    }

    pub fn remote_subnets(&self) -> BTreeSet<Subnet> {
        self.inside().remote_subnets.clone().unwrap_or_default()
    }

    pub fn has_remote_subnets(&self, subnets: &BTreeSet<Subnet>) -> bool {
        self.inside().remote_subnets.as_ref() == Some(subnets)
    }

    pub fn set_remote_subnets(&self, subnets: BTreeSet<Subnet>) -> Result<(), Error> {
        let set = remote::set(Some(&subnets));
        self.inside().remote_subnets = Some(subnets);
        nft::refill_sets(&mut netfilter()?, Family::Inet, &self.table, &[set])
            .map_err(kernel("write the other nodes' subnets"))
    }

    /// The address only shows other programs that the subnet is the bridge's. The host calls all containers from the
    /// one gateway, which apps may have listed as their trusted proxy.
    fn route(&self, subnet: Subnet) -> io::Result<()> {
        let mut socket = Socket::route()?;
        routes::add_unrouted_address(&mut socket, self.bridge_index, subnet)?;
        routes::add(&mut socket, self.bridge_index, subnet, Route::OnLinkFrom(self.subnet.gateway()))?;
        routes::add(&mut socket, self.bridge_index, rules::added_markers(subnet), Route::Local)
    }

    fn unroute(&self, subnet: Subnet) -> io::Result<()> {
        let mut socket = Socket::route()?;
        vpn::rule_for(subnet).delete(&mut socket)?;
        routes::delete(&mut socket, self.bridge_index, rules::added_markers(subnet), Route::Local)?;
        routes::delete(&mut socket, self.bridge_index, subnet, Route::OnLinkFrom(self.subnet.gateway()))?;
        routes::delete_unrouted_address(&mut socket, self.bridge_index, subnet)
    }
}

/// The recorded layout. A new bridge does without it if the host has since begun to use one of its subnets.
pub(super) fn find_layout(
    socket: &mut Socket,
    bridge: &str,
    records: &Records,
    addressing: &Addressing,
) -> Result<Layout, Error> {
    let local = find_subnet(socket, bridge, records, addressing)?;
    let recorded = Layout { local, added: records.added_subnets()? };
    if find(socket, bridge)?.is_some() {
        return Ok(recorded);
    }

    let in_use = links::networks_in_use(socket).map_err(kernel("list the host's addresses and routes"))?;
    let mut in_use = in_use.into_iter().map(|(network, _)| network).chain([local]);
    if !in_use.any(|network| recorded.added_subnets().any(|subnet| conflicts(subnet.into(), network.into())))
    {
        return Ok(recorded);
    }
    let layout = Layout::new(local);
    records.put_added_subnets(&layout.added)?;
    Ok(layout)
}

/// The bridge's own subnet if it has one, else the configured or remembered one, else the first free one.
fn find_subnet(
    socket: &mut Socket,
    bridge: &str,
    records: &Records,
    addressing: &Addressing,
) -> Result<Subnet, Error> {
    let failed = || kernel("list the host's addresses and routes");
    let index = find(socket, bridge)?;
    if let Some(index) = index {
        let addresses = links::addresses_of(socket, index).map_err(failed())?;
        let ours = |(address, len): &(Ipv4Addr, u8)| Subnet::containing(*address, *len).gateway() == *address;
        if let Some((address, prefix_len)) = addresses.into_iter().find(ours) {
            return Ok(Subnet::containing(address, prefix_len));
        }
    }

    let in_use = links::networks_in_use(socket).map_err(failed())?;
    let mut others: Vec<Subnet> =
        in_use.into_iter().filter(|used| Some(used.1) != index).map(|used| used.0).collect();
    if let Some(text) = &addressing.subnet {
        return subnet::configured(text, &others);
    }

    for address in addressing.avoid.iter().chain(&crate::host::nameservers::of_host()) {
        // Its neighbours are probably routed as well.
        if let std::net::IpAddr::V4(address) = address {
            others.push(Subnet::containing(*address, 16));
        }
    }

    subnet::choose(records.subnet(), &others).ok_or(Error::NoFreeSubnet)
}
